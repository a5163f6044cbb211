//! Database commands: `showdb`, `use`, `createdb`, `dropdb`.

use stela_types::code::{Code, Refusal};

use super::Session;
use crate::eprint_error;
use crate::print::{Answer, Cell, Table};
use crate::shell::Confirm;

/// OpenMLDB's internal databases. Tools select them, and must find them empty.
const INTERNAL_DATABASES: [&str; 3] = ["__INTERNAL_DB", "__PRE_AGG_DB", "INFORMATION_SCHEMA"];

/// Returns whether `name` is one of OpenMLDB's internal databases.
pub(super) fn is_internal(name: &str) -> bool {
    INTERNAL_DATABASES.contains(&name)
}

pub(super) async fn showdb(session: &Session) -> Answer {
    match session.client.admin().show_db().await {
        Ok(reply) => {
            let mut names: Vec<String> =
                reply.names.into_iter().filter(|name| !is_internal(name)).collect();
            names.sort_unstable();

            let mut table = Table::new(&["#", "name"]);
            for (number, name) in (1u64..).zip(names) {
                table.push(vec![Cell::number(number), Cell::text(name)]);
            }
            Answer::table(table)
        }
        Err(e) => Answer::refused("Fail to show databases. error msg: ", &e),
    }
}

async fn look_up(session: &Session, name: &str) -> Result<(), Refusal> {
    if is_internal(name) { Ok(()) } else { session.client.admin().use_db(name).await.map(drop) }
}

/// Selects the database of `--database`. It is selected even if the lookup fails, so that a command on a table fails
/// instead of reaching a table of the same name elsewhere. Commands that need no database still work.
pub(super) async fn select(session: &Session, name: &str) {
    name.clone_into(&mut session.db.lock());
    match look_up(session, name).await {
        Ok(()) => {}
        Err(e) if e.code == Code::DatabaseNotFound => {
            eprint_error(&format!("there is no database {name}: showdb lists them"))
        }
        Err(e) => eprint_error(&format!("cannot use database {name}: {}", e.text)),
    }
}

pub(super) async fn use_db(session: &mut Session, args: &[&str]) -> Answer {
    let Some(name) = args.first() else {
        session.db.lock().clear();
        return Answer::done("Use default database");
    };

    if let Err(e) = look_up(session, name).await {
        // A script continues after an error, and its next commands must not reach the tables of the previous database.
        if session.is_scripted {
            (*name).clone_into(&mut session.db.lock());
        }
        return Answer::refused("Use database failed. error msg: ", &e);
    }

    *session.db.lock() = (*name).to_owned();
    Answer::done(format!("Use database: {name}"))
}

pub(super) async fn createdb(session: &Session, args: &[&str]) -> Answer {
    let [name] = args else {
        return Answer::failed("createdb format error. eg: createdb database_name");
    };
    match session.client.admin().create_db(name).await {
        Ok(_) => Answer::done(format!("Create database {name} ok")),
        Err(e) => Answer::refused("Create database failed. error msg: ", &e),
    }
}

pub(super) async fn dropdb(session: &Session, args: &[&str], prompt: &mut dyn Confirm) -> Answer {
    let [name] = args else {
        return Answer::failed("dropdb format error. eg: dropdb database_name");
    };
    if !prompt.confirm(&format!("Dropdb will drop all tables in the database {name}? yes/no")) {
        return Answer::failed(format!("'dropdb {name}' cmd is canceled!"));
    }

    match session.client.admin().drop_db(name).await {
        Ok(_) => Answer::done(format!("Drop database {name} ok")),
        Err(e) => Answer::refused("Drop database failed. error msg: ", &e),
    }
}
