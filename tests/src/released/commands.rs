//! What the commands of `stela` and of both clients print, and their exit status: kept as sessions, since scripts parse
//! it. Times are masked, and several blanks count as one.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::cluster::stela;

/// On the cluster of level 1. They change nothing but options that they set back.
pub const FIRST: &[&str] = &[
    "table show db1.plain",
    "table show db1.typed --output=json",
    "table show db1.none",
    "table set db1.typed ack=leader sync=interval:50 min_insync=2 read=confirm",
    "table show db1.typed",
    "table set db1.typed ack=all sync=commit min_insync=1 read=permit",
    "table set db1.typed colour=red",
    "ops list",
    "ops recoverdata --wait",
    "ops list",
    "ops show 1 --output=json",
    "ops show 99",
    "ops cancel 1",
    "lost list",
    "lost list --output=json",
    "lost show",
];

/// On the cluster of level 2: what that level added.
pub const SECOND: &[&str] = &[
    "access show",
    "access on",
    "user list",
    "user list --output=json",
    "user add new --no-password --role db2=writer",
    "user add new --no-password",
    "user set new --role =reader --role db2=",
    "user set new",
    "user token shop t --end",
    "user list",
    "user remove new",
    "user remove new",
    "backup schedule",
    "backup schedule --output=json",
    "table show db2.readings",
    "table set db2/readings min_insync=2",
    "table set db2/readings min_insync=1",
    "ops scalein --endpoints none",
    "cluster forget none",
    "cluster remove none",
    "cluster transfer-leader none",
    "cluster adopt",
    "export --db db2 --table notes --to -",
    "export --db db2 --table none --to -",
];

/// The commands for what level 3 added.
pub const THIRD: &[&str] = &[
    "table show db3.samples",
    "table show db3.samples --output=json",
    "table set db3.changed replace=time",
    "export --db db3 --table changed --to -",
    "export --db db2 --table notes --to - --without-time",
    "lost remove",
];

/// Commands that take no cluster.
const ALONE: [&str; 7] = [
    "backup list",
    "backup show",
    "backup verify",
    "backup delete",
    "cert",
    "cluster restore",
    "inspect",
];

/// Whose JSON differs from run to run: the names and types of its fields are kept.
const FIELDS: &[&str] = &[
    "cluster level",
    "cluster members",
    "access show",
    "user list",
    "user token shop t",
    "backup schedule",
    "table show db2.readings",
    "ops list",
    "doctor",
];
/// The same for the client of a cluster.
const NS_CLIENT: &[&str] = &[
    "showtablet",
    "showns",
    "use db2",
    "showtable readings",
    "showschema readings",
    "info readings",
    "showopstatus",
    "showdb",
    "showdropped",
    "confget",
    "scan notes k 0 0 2",
    "preview notes 2",
    "agg readings key=s1 by=sensor every=1d avg=celsius count=true",
    "confget auto_balance",
];
/// The same for the client of a tablet.
const CLIENT: &[&str] = &["gettablestatus 1 0", "showschema 2 0"];
/// No client knows this command. Its answer shows where the one before has ended.
const END: (&str, &str) = ("end", r#"{"ok":false,"message":"unsupported cmd"}"#);

/// Runs commands.
pub struct Runner {
    /// The cluster that they are for.
    pub nameservers: String,
    /// The token of its user.
    pub token: Option<String>,
    /// Where they run. It is masked.
    pub dir: PathBuf,
}

/// What a command has printed.
pub struct Printed {
    pub status: i32,
    pub out: String,
    pub err: String,
}

impl Runner {
    fn command(&self) -> Result<Command> {
        let mut command = Command::from(stela()?);
        command.envs(self.token.iter().map(|token| ("STELA_TOKEN", token)));
        command.current_dir(&self.dir).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }

    /// Runs a command of `stela`.
    pub async fn run(&self, words: &str) -> Result<Printed> {
        let mut command = self.command()?;
        command.args(words.split(' '));
        if !ALONE.iter().any(|alone| words.starts_with(alone)) {
            command.arg(format!("--nameservers={}", self.nameservers));
        }
        printed(command, "").await
    }

    /// The same; it must succeed.
    pub async fn succeed(&self, words: &str) -> Result<String> {
        let Printed { status, out, err } = self.run(words).await?;
        ensure!(status == 0, "{words} ended with {status}: {err}");
        Ok(out)
    }

    /// Runs them all, one after the other. Returns the session.
    pub async fn session(&self, commands: &[&str]) -> Result<String> {
        let mut session = String::new();
        for words in commands {
            let Printed { status, out, err } = self.run(words).await?;
            session += &format!("> {words}\n");
            out.lines().for_each(|line| session += &format!("{}\n", self.masked(line)));
            // Progress of a command that takes long is no part of its result.
            let causes = err.lines().filter(|_| status != 0);
            causes.for_each(|line| session += &format!("! {}\n", self.masked(line)));
            session += &format!("status {status}\n");
        }
        Ok(session)
    }

    /// The fields that each command has with `--output=json`, with their types, as a session.
    pub async fn fields(&self, tablet: &str) -> Result<String> {
        let mut session = String::new();
        for words in FIELDS {
            let Printed { out, .. } = self.run(&format!("{words} --output=json")).await?;
            session += &format!("> stela {words}\n{}\n", fields(&out)?);
        }
        let cluster = format!("--nameservers={}", self.nameservers);
        let tablet = format!("--endpoint={tablet}");
        for (role, server, commands) in
            [("ns-client", cluster, NS_CLIENT), ("client", tablet, CLIENT)]
        {
            let mut command = self.command()?;
            command.args([role, &server, "--interactive=false", "--output=json"]);
            let lines = commands.iter().map(|words| format!("{words}\n{}\n", END.0));
            let out = printed(command, &lines.collect::<String>()).await?.out;
            let answers: Vec<&str> = out.split_terminator(&format!("{}\n", END.1)).collect();
            ensure!(answers.len() == commands.len(), "not all commands have an answer: {out}");
            for (words, answer) in commands.iter().zip(answers) {
                session += &format!("> {role} {words}\n");
                for line in answer.lines() {
                    session += &format!("{}\n", fields(line)?);
                }
            }
        }
        Ok(session)
    }

    /// Times are another each time: seconds since 1970, clock times and dates. So are directories.
    fn masked(&self, line: &str) -> String {
        let line = line.replace(&*self.dir.to_string_lossy(), "DIR");
        let number = |part: &str| {
            let digits = part.trim_end_matches(|c: char| !c.is_ascii_digit());
            if digits.len() >= 10 { part.replace(digits, "*") } else { part.to_owned() }
        };
        let numbers: String =
            line.split_inclusive(|c: char| !c.is_ascii_digit()).map(number).collect();
        let time = |word: &str| {
            let of = |sign: char| {
                word.split(sign).count() == 3
                    && word.chars().all(|c| c.is_ascii_digit() || c == sign)
            };
            of(':') || of('-')
        };
        let words = numbers.split_whitespace().map(|word| if time(word) { "*" } else { word });
        words.collect::<Vec<_>>().join(" ")
    }
}

async fn printed(mut command: Command, input: &str) -> Result<Printed> {
    let mut child = command.spawn()?;
    let mut stdin = child.stdin.take().context("no standard input")?;
    // A command that reads nothing may have ended.
    _ = stdin.write_all(input.as_bytes()).await;
    drop(stdin);
    let output = child.wait_with_output().await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let status = output.status.code().unwrap_or(-1);
    Ok(Printed { status, out: text(&output.stdout), err: text(&output.stderr) })
}

/// The fields of an answer with their types.
pub fn fields(json: &str) -> Result<Value> {
    let value = serde_json::from_str(json).with_context(|| format!("no JSON: {json}"))?;
    Ok(kinds(value))
}

/// Whether a value is one of the types that [`fields`] prints.
pub fn is_kind(value: &Value) -> bool {
    matches!(value.as_str(), Some("true or false" | "number" | "text"))
}

fn kinds(value: Value) -> Value {
    match value {
        Value::Null => Value::Null,
        Value::Bool(_) => "true or false".into(),
        Value::Number(_) => "number".into(),
        Value::String(_) => "text".into(),
        // All rows have the same fields. A cell may be empty in some of them.
        Value::Array(rows) => rows.into_iter().map(kinds).reduce(filled).into_iter().collect(),
        Value::Object(fields) => fields.into_iter().map(|(name, it)| (name, kinds(it))).collect(),
    }
}

/// The first row, with the cells that it lacks from the second one.
fn filled(first: Value, second: Value) -> Value {
    match (first, second) {
        (Value::Null, second) => second,
        (Value::Object(mut first), Value::Object(second)) => {
            for (name, cell) in second {
                let known = first.remove(&name).unwrap_or_default();
                first.insert(name, filled(known, cell));
            }
            Value::Object(first)
        }
        (first, _) => first,
    }
}

#[cfg(test)]
mod tests {
    use super::fields;

    #[test]
    fn the_fields_of_all_rows_are_found() {
        let rows = r#"[{"a":null,"b":1},{"a":"x","b":2,"c":[true]}]"#;
        let found = r#"[{"a":"text","b":"number","c":["true or false"]}]"#;
        assert_eq!(fields(rows).unwrap().to_string(), found);
        assert_eq!(fields("[]").unwrap().to_string(), "[]");
    }
}
