//! Executes statements.

use stela_common::clock::wall_ms;
use stela_types::code::{Code, Refusal};
use stela_types::defaults::DEFAULT_REPLICAS;
use stela_types::schema::Table as Definition;
use stela_types::wire::Malformed;

use super::create::{self, NewTable};
use super::statement::{Statement, TableName};
use super::status::{like, status};
use super::tokens::{Lexeme, to_postgresql};
use super::{Session, null, result_set};
use crate::print::{Answer, AnswerPart, Cell, Table};
use crate::shell::Confirm;

const JOB_COLUMNS: [&str; 14] = [
    "job_id",
    "job_type",
    "state",
    "start_time",
    "end_time",
    "parameter",
    "cluster",
    "application_id",
    "error",
    "db",
    "name",
    "pid",
    "cur_task",
    "component",
];

/// Returns the answer to a DDL statement. An error with the `tolerated` code counts as success.
fn ddl_answer<T>(result: Result<T, Refusal>, tolerated: Option<Code>) -> Result<Answer, Refusal> {
    match result {
        Err(e) if Some(e.code) != tolerated => Err(e),
        _ => Ok(Answer::done("SUCCEED")),
    }
}

impl Session {
    pub(super) async fn execute(
        &mut self,
        statement: Statement,
        lexemes: &[Lexeme],
        prompt: &mut dyn Confirm,
    ) -> Result<Answer, Refusal> {
        let admin = self.client.admin();
        let names = |column: &str, mut names: Vec<String>| {
            names.sort_unstable();
            result_set(&[column], names.into_iter().map(|name| vec![Cell::text(name)]))
        };

        match statement {
            Statement::Exit => Ok(Answer { end: true, ..Answer::done("bye") }),
            Statement::ShowComponents => self.components().await,
            Statement::ShowJobs(pattern) => self.jobs(&pattern).await,
            Statement::ShowDatabases => Ok(names("Databases", self.client.databases().await?)),
            Statement::ShowTables => {
                let reply = admin.show_table(&self.db, "", false).await?;
                let tables = reply.tables.into_iter().filter_map(|row| row.table);
                let tables = tables.filter(|table| table.db == self.db);
                Ok(names("Tables", tables.map(|table| table.name).collect()))
            }
            Statement::ShowTableStatus(pattern) => Ok(match admin.show_table("", "", true).await {
                Ok(reply) => status(reply.tables, &pattern),
                Err(e) => Answer::refused("Fail to show table status. error msg: ", &e),
            }),
            Statement::ShowCreateTable(name) => self.show_create(&name).await,
            Statement::Describe(name) => {
                Ok(crate::schema::desc_answer(&self.definition(&name).await?))
            }
            Statement::Use(name) => {
                let lookup = admin.use_db(&name).await;
                // A script continues after an error, and must not reach the tables of the previous database.
                if lookup.is_ok() || self.is_scripted {
                    self.db = name;
                }
                lookup.map(|_| Answer::done("SUCCEED: Database changed"))
            }
            Statement::CreateDatabase { name, if_not_exists } => ddl_answer(
                admin.create_db(&name).await,
                if_not_exists.then_some(Code::DatabaseExists),
            ),
            Statement::DropDatabase { name, if_exists } => {
                ddl_answer(admin.drop_db(&name).await, if_exists.then_some(Code::DatabaseNotFound))
            }
            Statement::CreateTable { name, table, if_not_exists } => {
                self.create_table(&name, *table, if_not_exists).await
            }
            Statement::AlterTable(name, changes) => {
                ddl_answer(changes.apply(&self.client, self.db_of(&name), &name.name).await, None)
            }
            Statement::Insert(name, rows) => {
                let table = self.client.table(self.db_of(&name), &name.name).await?;
                rows.execute(&table).await
            }
            Statement::Delete(name, rows) => {
                let table = self.client.table(self.db_of(&name), &name.name).await?;
                rows.execute(&table).await
            }
            Statement::Query => {
                let outcome = self.queries.run(&self.db, &to_postgresql(lexemes), self.json).await;
                Ok(outcome.unwrap_or_else(|error| Answer::failed(format!("Error: {error:#}"))))
            }
            Statement::SetOnlineMode => Ok(Answer::done("SUCCEED")),
            Statement::DropTable { name, if_exists } => {
                if self.confirms_drops
                    && !prompt.confirm(&format!("Drop table {}? yes/no", name.name))
                {
                    return Ok(Answer::failed(format!("'Drop {}' cmd is canceled!", name.name)));
                }
                ddl_answer(
                    admin.drop_table(self.db_of(&name), &name.name).await,
                    if_exists.then_some(Code::TableNotFound),
                )
            }
        }
    }

    async fn create_table(
        &self,
        name: &TableName,
        new_table: NewTable,
        if_not_exists: bool,
    ) -> Result<Answer, Refusal> {
        let admin = self.client.admin();
        let NewTable { mut table, notes, unspecified } = new_table;
        table.db = self.db_of(name).to_owned();

        // A small cluster cannot hold the default number of replicas.
        if table.replica_num == 0 {
            let tablets = admin.cluster().await?.tablets;
            table.replica_num = tablets.clamp(1, DEFAULT_REPLICAS);
        }

        let result = admin.create_with(&table, &unspecified).await;
        let answer = ddl_answer(result, if_not_exists.then_some(Code::TableExists))?;
        Ok(notes.into_iter().fold(answer, Answer::because))
    }

    fn db_of<'a>(&'a self, name: &'a TableName) -> &'a str {
        name.db.as_deref().unwrap_or(&self.db)
    }

    async fn definition(&self, name: &TableName) -> Result<Definition, Refusal> {
        let reply = self.client.admin().show_table(self.db_of(name), &name.name, false).await?;

        // An empty name lists all tables of the database, none of which is meant.
        let row =
            reply.tables.first().filter(|_| !name.name.is_empty()).ok_or(Code::TableNotFound)?;
        Ok(Definition::try_from(row.table.as_ref().ok_or(Malformed("table"))?)?)
    }

    async fn show_create(&self, name: &TableName) -> Result<Answer, Refusal> {
        let table = self.definition(name).await?;
        if !table.has_schema() {
            let text = format!(
                "table {} has no columns, so it has no definition in SQL: use create of --role=ns_client",
                table.name
            );
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        let statement = create::format(&table);
        let columns = ["Table", "Create Table"];
        if self.json {
            return Ok(result_set(&columns, [vec![Cell::text(table.name), Cell::text(statement)]]));
        }

        // A cell holds only one line, so the statement continues in further rows.
        let mut output = Table::new(&columns);
        for (i, line) in statement.lines().enumerate() {
            output.push(vec![Cell::text(if i == 0 { &table.name } else { "" }), Cell::text(line)]);
        }

        let parts = vec![
            AnswerPart::Ruled(output),
            AnswerPart::Line(String::new()),
            AnswerPart::Line("1 rows in set".into()),
        ];
        Ok(Answer { parts, ..Answer::default() })
    }

    async fn components(&self) -> Result<Answer, Refusal> {
        let admin = self.client.admin();
        let mut tablets = admin.show_tablet().await?.tablets;
        let mut members = admin.members().await?.members;
        tablets.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));
        members.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));

        let state = |is_online| Cell::text(if is_online { "online" } else { "offline" });
        let tablets = tablets.into_iter().map(|tablet| {
            let since = Cell::number(wall_ms().saturating_sub(tablet.age_ms));
            vec![
                Cell::text(tablet.endpoint),
                Cell::text("tablet"),
                since,
                state(tablet.healthy),
                null(),
            ]
        });

        let members = members.into_iter().map(|member| {
            let role = Cell::text(if member.leader { "master" } else { "standby" });
            vec![
                Cell::text(member.endpoint),
                Cell::text("nameserver"),
                null(),
                state(member.answers),
                role,
            ]
        });

        Ok(result_set(
            &["Endpoint", "Role", "Connect_time", "Status", "Ns_role"],
            tablets.chain(members),
        ))
    }

    async fn jobs(&self, pattern: &str) -> Result<Answer, Refusal> {
        let mut ops = self.client.admin().show_op_status("", "", None).await?.ops;
        ops.retain(|op| like(&op.id.to_string(), pattern));
        ops.sort_by_key(|op| op.id);

        let time = |seconds: u64| if seconds == 0 { null() } else { Cell::number(seconds * 1000) };
        let text = |text: String| if text.is_empty() { null() } else { Cell::text(text) };
        let rows = ops.into_iter().map(|op| {
            let state = match &*op.status {
                "kInited" => "Submitted",
                "kDoing" => "RUNNING",
                "kDone" => "FINISHED",
                "kCanceled" => "STOPPED",
                _ => "FAILED",
            };
            let error = if state == "FAILED" { text(op.why) } else { null() };

            vec![
                Cell::number(op.id),
                Cell::text(op.r#type),
                Cell::text(state),
                time(op.start_time),
                time(op.end_time),
                null(),
                null(),
                null(),
                error,
                text(op.db),
                text(op.name),
                op.pid.map_or_else(null, Cell::number),
                text(op.cur_task),
                Cell::text("NameServer"),
            ]
        });
        Ok(result_set(&JOB_COLUMNS, rows))
    }
}
