//! Captures the output and exit status of the `stela` commands and of the shells. Scripts parse this output, so it is
//! recorded as sessions. Timestamps are masked, and consecutive spaces count as one.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::cluster::stela;

/// The commands for the newest recorded cluster. Those for backups are in `files`, and those for standby clusters in
/// `standby_pair`.
pub const COMMANDS: &[&str] = &[
    "table show db1.plain",
    "table show db1.typed --output=json",
    "table show db1.none",
    "table set db1.typed ack=leader sync=interval:50 min_insync=2 read=confirm",
    "table show db1.typed",
    "table set db1.typed ack=all sync=commit min_insync=1 read=permit",
    "table set db1.typed colour=red",
    "ops show 99",
    "ops cancel 1",
    "ops ok-to-stop none",
    "lost list",
    "lost list --output=json",
    "lost show",
    "access show",
    "access on",
    "user list",
    "user list --output=json",
    "user add new --no-password --role db2=writer",
    "user add new --no-password",
    "user set new --role =reader --role db2=",
    "user set new",
    "user token shop t --revoke",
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
    "table show db3.samples",
    "table show db3.samples --output=json",
    "table set db3.changed replace=time",
    "export --db db3 --table changed --to -",
    "export --db db2 --table notes --to - --without-time",
    "lost remove",
    "table show db4.zoned",
    "table show db4.zoned --output=json",
    "table set db4.zoned min_insync_zones=3",
    "table set db4.zoned min_insync_zones=1 leader_zone=",
    "table set db4.zoned min_insync_zones=2 leader_zone=west",
    "quota set --default-database --max-bytes 500MB",
    "quota set --default-database --write-rate 5MiB",
    "quota set --default-database --max-bytes 10GiB --output=json",
    "quota set --default-database --max-bytes unlimited --write-rate 0",
    "quota set none --max-bytes 1",
    "quota set db1 --max-bytes much",
    "replication status",
    "replication verify",
    "export --db db4 --table cpu --to - --null NULL",
    "table list --db db5",
    "table list --db db5 --output=json",
    "table show trades --db db5",
    "table show db5/trades --output=json",
    "table create db5.made sensor:string at:timestamp celsius:double --key sensor --time at",
    "table create db5.made sensor:string at:timestamp celsius:double --key sensor --time at",
    "table create db5.made sensor:string at:timestamp celsius:double --key sensor --time at --if-not-exists",
    "table set db5.made split_size_mb=0",
    "table drop db5.made --yes",
    "table drop db5.made --yes",
    "table drop db5.made --yes --if-exists",
    "table split db5.trades --partitions 6",
    "table check-indexes db5.trades --settle 0",
    "table merge db5.none",
    "defaults show db5",
    "defaults show db5 --output=json",
    "defaults set db5 ttl_rows=9",
    "defaults set db5 ttl_rows=",
    "defaults show none",
    "export --db db5 --table clock --to -",
    "table show db6.copied",
    "table show db6.orders --output=json",
    "table set db6.copied min_insync=1",
    "table set db6.copied min_insync=majority",
    "table set db6.copied replicas=0",
];

/// The commands whose values differ between runs.
pub const VARYING_COMMANDS: &[&str] = &[
    "cluster placement",
    "quota show",
    "cluster timeline --kind table --table db5/trades",
    "table split db5.trades --partitions 8 --dry-run",
    "table check-indexes db2.readings --settle 0",
    "table merge db5.trades --partition 0",
];

/// The statements of `stela sql`, which run in this order on a new cluster. Queries are missing, because they need
/// `stela-sql`.
const SQL_STATEMENTS: &[&str] = &[
    "SET @@execute_mode='online'",
    "CREATE DATABASE plant",
    "CREATE DATABASE IF NOT EXISTS plant",
    "SHOW DATABASES",
    "USE plant",
    "CREATE TABLE plant.readings (sensor STRING NOT NULL, at TIMESTAMP, celsius DOUBLE, \
     INDEX by_sensor (KEY=sensor, TS=at, TTL_TYPE=ABSOLUTE, TTL=30d)) OPTIONS (PARTITIONNUM=1, REPLICANUM=1)",
    "CREATE TABLE IF NOT EXISTS plant.readings (sensor STRING)",
    "ALTER TABLE plant.readings SET OPTIONS(REPLICANUM=1)",
    "USE plant; SHOW TABLES",
    "DESC plant.readings",
    "DESCRIBE plant.readings",
    "SHOW CREATE TABLE plant.readings",
    "INSERT INTO plant.readings VALUES ('roof', 4102444800000, 18.5), ('hall', 4102444800000, NULL)",
    "INSERT OR IGNORE INTO plant.readings (sensor, at) VALUES ('hall', 4102444800000)",
    "DELETE FROM plant.readings WHERE sensor = 'roof' AND at < 4102444800001",
    "SHOW JOBS FROM NAMESERVER LIKE '99999'",
    "SHOW TABLE STATUS LIKE 'none'",
    "DROP TABLE plant.readings",
    "DROP TABLE IF EXISTS plant.readings",
    "DROP DATABASE plant",
    "DROP DATABASE IF EXISTS plant",
    "EXIT",
    "QUIT",
];

/// The commands that do not connect to a cluster.
const OFFLINE_COMMANDS: [&str; 7] = [
    "backup list",
    "backup show",
    "backup verify",
    "backup delete",
    "cert",
    "cluster restore",
    "inspect",
];

/// The commands whose JSON values differ between runs. Only the names and types of their fields are recorded.
const JSON_COMMANDS: &[&str] = &[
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
/// The `ns-client` commands for which the JSON field names and types are recorded.
const NS_CLIENT_COMMANDS: &[&str] = &[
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
    "settable readings min_insync=1",
];
/// The tablet shell's commands for which the JSON field names and types are recorded.
const TABLET_CLIENT_COMMANDS: &[&str] = &["gettablestatus 1 0", "showschema 2 0"];
/// An unknown command and its error response, which marks the end of the previous command's output.
const SEPARATOR: (&str, &str) = ("end", r#"{"ok":false,"message":"unsupported cmd"}"#);

/// Runs `stela` commands against a cluster.
pub struct Runner {
    /// The nameserver endpoints of the cluster.
    pub nameservers: String,
    /// The token with which the commands authenticate.
    pub token: Option<String>,
    /// The working directory of the commands, which is masked in their output.
    pub dir: PathBuf,
}

/// The exit status and output of a command.
pub struct CapturedOutput {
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
    pub async fn run(&self, args: &str) -> Result<CapturedOutput> {
        let mut command = self.command()?;
        command.args(args.split(' '));
        if !OFFLINE_COMMANDS.iter().any(|prefix| args.starts_with(prefix)) {
            command.arg(format!("--nameservers={}", self.nameservers));
        }
        capture_output(command, "").await
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub async fn succeed(&self, args: &str) -> Result<String> {
        let CapturedOutput { status, out, err } = self.run(args).await?;
        ensure!(status == 0, "{args} exited with status {status}: {err}");
        Ok(out)
    }

    /// Runs the commands in order, and returns their transcript as a session.
    pub async fn session(&self, commands: &[&str]) -> Result<String> {
        let mut session = String::new();
        for args in commands {
            session += &self.format_case(args, &self.run(args).await?);
        }
        Ok(session)
    }

    /// Runs each SQL statement in a shell of its own, and returns their transcript as a session.
    pub async fn sql_session(&self) -> Result<String> {
        let shell = |output: &str| -> Result<Command> {
            let mut command = self.command()?;
            command.args(["sql", "--strict-exit", "--output", output]);
            command.arg(format!("--nameservers={}", self.nameservers));
            Ok(command)
        };

        let mut session = String::new();
        for statement in SQL_STATEMENTS {
            let mut output = capture_output(shell("text")?, &format!("{statement};\n")).await?;
            // The first line is the greeting, which names the version.
            output.out = output.out.split_once('\n').unwrap_or_default().1.to_owned();
            session += &self.format_case(statement, &output);
        }

        // The endpoints and times of the servers differ between runs.
        let components = capture_output(shell("json")?, "SHOW COMPONENTS;\n").await?;
        Ok(format!("{session}> SHOW COMPONENTS\n{}\n", field_types(&components.out)?))
    }

    fn format_case(&self, command: &str, output: &CapturedOutput) -> String {
        let CapturedOutput { status, out, err } = output;
        let mut case = format!("> {command}\n");
        out.lines().for_each(|line| case += &format!("{}\n", self.mask(line)));
        // A slow command prints its progress to standard error, which is not part of its result.
        let causes = err.lines().filter(|_| *status != 0);
        causes.for_each(|line| case += &format!("! {}\n", self.mask(line)));
        case + &format!("status {status}\n")
    }

    /// Returns a session with the field names and types that each command prints with `--output=json`.
    pub async fn json_fields_session(&self, tablet: &str) -> Result<String> {
        let mut session = String::new();
        for args in JSON_COMMANDS {
            let CapturedOutput { out, .. } = self.run(&format!("{args} --output=json")).await?;
            session += &format!("> stela {args}\n{}\n", field_types(&out)?);
        }
        let cluster = format!("--nameservers={}", self.nameservers);
        let tablet = format!("--endpoint={tablet}");
        for (role, server, commands) in
            [("ns-client", cluster, NS_CLIENT_COMMANDS), ("client", tablet, TABLET_CLIENT_COMMANDS)]
        {
            let mut command = self.command()?;
            command.args([role, &server, "--interactive=false", "--output=json"]);
            let lines = commands.iter().map(|args| format!("{args}\n{}\n", SEPARATOR.0));
            let out = capture_output(command, &lines.collect::<String>()).await?.out;
            let responses: Vec<&str> =
                out.split_terminator(&format!("{}\n", SEPARATOR.1)).collect();
            ensure!(responses.len() == commands.len(), "some commands got no response: {out}");
            for (args, response) in commands.iter().zip(responses) {
                session += &format!("> {role} {args}\n");
                for line in response.lines() {
                    session += &format!("{}\n", field_types(line)?);
                }
            }
        }
        Ok(session)
    }

    /// Runs commands that must succeed, and returns a session with the field names and types in each line that they
    /// print with `--output=json`.
    pub async fn json_lines_session(&self, commands: &[&str]) -> Result<String> {
        let mut session = String::new();
        for args in commands {
            let args = format!("{args} --output=json");
            session += &format!("> {args}\n");
            for line in self.succeed(&args).await?.lines() {
                session += &format!("{}\n", field_types(line)?);
            }
        }
        Ok(session)
    }

    /// Masks the values that differ between runs: Unix timestamps, clock times, dates and the working directory.
    fn mask(&self, line: &str) -> String {
        let line = line.replace(&*self.dir.to_string_lossy(), "DIR");
        let number = |part: &str| {
            let digits = part.trim_end_matches(|c: char| !c.is_ascii_digit());
            if digits.len() >= 10 { part.replace(digits, "*") } else { part.to_owned() }
        };
        let numbers: String =
            line.split_inclusive(|c: char| !c.is_ascii_digit()).map(number).collect();
        let time = |word: &str| {
            let is_separated_by = |separator: char| {
                word.split(separator).count() == 3
                    && word.chars().all(|c| c.is_ascii_digit() || c == separator)
            };
            is_separated_by(':') || is_separated_by('-')
        };
        let words = numbers.split_whitespace().map(|word| if time(word) { "*" } else { word });
        words.collect::<Vec<_>>().join(" ")
    }
}

async fn capture_output(mut command: Command, input: &str) -> Result<CapturedOutput> {
    let mut child = command.spawn()?;
    let mut stdin = child.stdin.take().context("no standard input")?;
    // A command that does not read its input may already have exited.
    _ = stdin.write_all(input.as_bytes()).await;
    drop(stdin);
    let output = child.wait_with_output().await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let status = output.status.code().unwrap_or(-1);
    Ok(CapturedOutput { status, out: text(&output.stdout), err: text(&output.stderr) })
}

/// Parses a JSON response, and replaces each value with the name of its type.
pub fn field_types(json: &str) -> Result<Value> {
    let value = serde_json::from_str(json).with_context(|| format!("invalid JSON: {json}"))?;
    Ok(to_type_names(value))
}

/// Returns whether a value is one of the type names that [`field_types`] produces.
pub fn is_type_name(value: &Value) -> bool {
    matches!(value.as_str(), Some("true or false" | "number" | "text"))
}

fn to_type_names(value: Value) -> Value {
    match value {
        Value::Null => Value::Null,
        Value::Bool(_) => "true or false".into(),
        Value::Number(_) => "number".into(),
        Value::String(_) => "text".into(),
        // All rows have the same fields. A cell may be empty in some of them.
        Value::Array(rows) => {
            rows.into_iter().map(to_type_names).reduce(merge_rows).into_iter().collect()
        }
        Value::Object(fields) => {
            fields.into_iter().map(|(name, field)| (name, to_type_names(field))).collect()
        }
    }
}

/// Merges two rows: cells that are null or missing in the first are taken from the second.
fn merge_rows(first: Value, second: Value) -> Value {
    match (first, second) {
        (Value::Null, second) => second,
        (Value::Object(mut first), Value::Object(second)) => {
            for (name, cell) in second {
                let existing = first.remove(&name).unwrap_or_default();
                first.insert(name, merge_rows(existing, cell));
            }
            Value::Object(first)
        }
        (first, _) => first,
    }
}

#[cfg(test)]
mod tests {
    use super::field_types;

    #[test]
    fn field_types_are_merged_across_rows() {
        let rows = r#"[{"a":null,"b":1},{"a":"x","b":2,"c":[true]}]"#;
        let found = r#"[{"a":"text","b":"number","c":["true or false"]}]"#;
        assert_eq!(field_types(rows).unwrap().to_string(), found);
        assert_eq!(field_types("[]").unwrap().to_string(), "[]");
    }
}
