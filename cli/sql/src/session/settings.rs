//! The parameters of `SET` and `SHOW`. A value that the server would not honor is rejected.

use std::collections::BTreeMap;
use std::time::Duration;

use datafusion::arrow::array::timezone::Tz;

use crate::dialect::{SERVER_VERSION, SERVER_VERSION_NUM};
use crate::error::{SqlError, sqlstate};

pub const TIME_ZONE: &str = "TimeZone";
pub const PUSHDOWN: &str = "stela.pushdown";
pub const ISOLATION: &str = "transaction_isolation";
const STATEMENT_TIMEOUT: &str = "statement_timeout";
const USER: &str = "session_authorization";

const MAX_VALUE_BYTES: usize = 256;
const MILLIS_PER_UNIT: [(&str, u32); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1000), ("ms", 1)];

enum Kind {
    ReadOnly,
    /// Any value is stored, and none has an effect.
    Ignored,
    /// The value stays at its default. A client may set it to a list of these words.
    Fixed(&'static [&'static str]),
    Boolean,
    Zone,
    Timeout,
}

/// The name, default and kind of a parameter.
type Parameter = (&'static str, &'static str, Kind);

const WEAK_ISOLATION: Kind = Kind::Fixed(&["read committed", "read uncommitted"]);
const ALWAYS_ON: Kind = Kind::Fixed(&["on", "off", "true", "false"]);

/// The parameters whose changes the protocol reports to the client.
const REPORTED: &[Parameter] = &[
    ("application_name", "", Kind::Ignored),
    ("client_encoding", "UTF8", Kind::Fixed(&["utf8", "utf-8", "unicode", "sql_ascii"])),
    ("DateStyle", "ISO, MDY", Kind::Fixed(&["iso", "mdy", "dmy", "ymd"])),
    ("default_transaction_read_only", "on", ALWAYS_ON),
    ("in_hot_standby", "off", Kind::ReadOnly),
    ("integer_datetimes", "on", Kind::ReadOnly),
    ("IntervalStyle", "postgres", Kind::Fixed(&["postgres"])),
    ("is_superuser", "off", Kind::ReadOnly),
    ("server_encoding", "UTF8", Kind::ReadOnly),
    ("server_version", SERVER_VERSION, Kind::ReadOnly),
    (USER, "", Kind::ReadOnly),
    ("standard_conforming_strings", "on", Kind::Fixed(&["on", "true"])),
    (TIME_ZONE, "UTC", Kind::Zone),
];

const UNREPORTED: &[Parameter] = &[
    ("bytea_output", "hex", Kind::Fixed(&["hex"])),
    ("client_min_messages", "notice", Kind::Ignored),
    ("default_table_access_method", "heap", Kind::ReadOnly),
    ("default_transaction_isolation", "read committed", WEAK_ISOLATION),
    ("extra_float_digits", "1", Kind::Ignored),
    ("idle_in_transaction_session_timeout", "0", Kind::Ignored),
    ("jit", "off", Kind::Ignored),
    ("lc_collate", "C", Kind::ReadOnly),
    ("lock_timeout", "0", Kind::Ignored),
    ("max_identifier_length", "63", Kind::ReadOnly),
    ("max_index_keys", "32", Kind::ReadOnly),
    ("search_path", "public", Kind::Fixed(&["public", "$user", "pg_catalog"])),
    ("server_version_num", SERVER_VERSION_NUM, Kind::ReadOnly),
    (STATEMENT_TIMEOUT, "0", Kind::Timeout),
    (PUSHDOWN, "on", Kind::Boolean),
    (ISOLATION, "read committed", WEAK_ISOLATION),
    ("transaction_read_only", "on", ALWAYS_ON),
];

/// The values that `SET` has assigned. A rollback restores an earlier copy.
#[derive(Clone, Default)]
pub struct Assignments {
    session: BTreeMap<&'static str, String>,
    /// The values of `SET LOCAL`, which last until the end of the transaction.
    pub local: BTreeMap<&'static str, String>,
}

pub struct Settings {
    pub assignments: Assignments,
    /// The values at the start of the session, to which `RESET` returns.
    initial: BTreeMap<&'static str, String>,
    reported: BTreeMap<&'static str, String>,
    max_timeout: Duration,
}

impl Settings {
    /// Applies the parameters of a startup message to the defaults.
    pub fn new(
        user: &str,
        max_timeout: Duration,
        startup: &[(String, String)],
    ) -> Result<Self, SqlError> {
        let initial = REPORTED
            .iter()
            .chain(UNREPORTED)
            .map(|&(name, value, _)| (name, value.to_owned()))
            .collect();
        let mut settings = Self {
            assignments: Assignments::default(),
            initial,
            reported: BTreeMap::new(),
            max_timeout,
        };
        settings.initial.insert(USER, user.to_owned());
        settings.initial.insert(STATEMENT_TIMEOUT, format_timeout(max_timeout));

        for (name, value) in startup {
            match name.as_str() {
                "user" | "database" => {}
                "options" => settings.set_options(value)?,
                _ if name.starts_with("_pq_.") => {}
                _ => settings.set(name, Some(value), false)?,
            }
        }
        settings.initial.append(&mut settings.assignments.session);
        Ok(settings)
    }

    /// Applies options of the forms `-c name=value` and `--name=value`, in which a backslash escapes a space.
    fn set_options(&mut self, options: &str) -> Result<(), SqlError> {
        for option in
            options.replace("\\ ", "\0").split_whitespace().filter(|option| *option != "-c")
        {
            let assignment =
                option.strip_prefix("-c").or(option.strip_prefix("--")).unwrap_or(option);
            let Some((name, value)) = assignment.split_once('=') else {
                let message = format!("invalid option \"{option}\"; write -c name=value");
                return Err(SqlError::new(sqlstate::SYNTAX_ERROR, message));
            };
            self.set(&name.replace('-', "_"), Some(&value.replace('\0', " ")), false)?;
        }
        Ok(())
    }

    /// Returns the value of a parameter, given its [`canonical_name`].
    pub fn get(&self, name: &str) -> &str {
        let scopes = [&self.assignments.local, &self.assignments.session, &self.initial];
        scopes.into_iter().find_map(|scope| scope.get(name)).map_or("", String::as_str)
    }

    pub fn all(&self) -> Vec<(String, String)> {
        self.initial.keys().map(|&name| (name.to_owned(), self.get(name).to_owned())).collect()
    }

    /// Returns the time zone in Arrow's notation, which is the label in `<+02:00>-02:00`.
    pub fn time_zone(&self) -> &str {
        let zone = self.get(TIME_ZONE);
        zone.split(['<', '>']).nth(1).unwrap_or(zone)
    }

    pub fn statement_timeout(&self) -> Duration {
        parse_timeout(self.get(STATEMENT_TIMEOUT)).unwrap_or(self.max_timeout)
    }

    /// Returns the reported parameters that have changed since the last call.
    pub fn take_changes(&mut self) -> Vec<(&'static str, String)> {
        let current = REPORTED.iter().map(|&(name, ..)| (name, self.get(name)));
        let changed =
            current.filter(|&(name, value)| self.reported.get(name).is_none_or(|old| old != value));
        let changes: Vec<_> = changed.map(|(name, value)| (name, value.to_owned())).collect();
        self.reported.extend(changes.iter().cloned());
        changes
    }

    /// Assigns a value, or the initial one if there is none.
    pub fn set(&mut self, name: &str, value: Option<&str>, is_local: bool) -> Result<(), SqlError> {
        let parameter = find(name)?;
        let name = parameter.0;
        let value = match value {
            Some(value) => self.normalize(parameter, value)?,
            None => self.initial[name].clone(),
        };

        self.assignments.local.remove(name);
        let scope =
            if is_local { &mut self.assignments.local } else { &mut self.assignments.session };
        scope.insert(name, value);
        Ok(())
    }

    fn normalize(
        &self,
        (name, default, kind): &Parameter,
        value: &str,
    ) -> Result<String, SqlError> {
        let invalid = |remedy: &str| {
            let message =
                format!("invalid value for parameter \"{name}\": \"{value}\"; use {remedy}");
            SqlError::new(sqlstate::INVALID_PARAMETER_VALUE, message)
        };

        match kind {
            Kind::ReadOnly => {
                let message = format!("parameter \"{name}\" cannot be changed");
                Err(SqlError::new(sqlstate::CANT_CHANGE_RUNTIME_PARAM, message))
            }
            Kind::Ignored => {
                Ok(value[..value.floor_char_boundary(MAX_VALUE_BYTES)].replace('\0', "?"))
            }
            Kind::Fixed(words) => {
                if value
                    .to_lowercase()
                    .split(',')
                    .all(|word| words.contains(&word.trim_matches([' ', '"', '\''])))
                {
                    return Ok((*default).to_owned());
                }
                let message = format!("{name} \"{value}\" is not supported; use \"{default}\"");
                Err(SqlError::new(sqlstate::FEATURE_NOT_SUPPORTED, message))
            }
            Kind::Boolean => match value.to_lowercase().as_str() {
                "on" | "true" | "yes" | "1" => Ok("on".to_owned()),
                "off" | "false" | "no" | "0" => Ok("off".to_owned()),
                _ => Err(invalid("on or off")),
            },
            Kind::Zone => parse_zone(value)
                .ok_or_else(|| invalid("a case-sensitive name such as 'Europe/Lisbon'")),
            Kind::Timeout => {
                let timeout = parse_timeout(value)
                    .ok_or_else(|| invalid("milliseconds, or a value such as '30s'"))?;
                // Many tools disable the timeout when they connect, so a longer one is capped rather than rejected.
                let limits =
                    [timeout, self.max_timeout].into_iter().filter(|limit| !limit.is_zero());
                Ok(format_timeout(limits.min().unwrap_or_default()))
            }
        }
    }
}

/// Returns the spelling under which `SHOW` lists a parameter.
pub fn canonical_name(name: &str) -> Result<&'static str, SqlError> {
    Ok(find(name)?.0)
}

fn find(name: &str) -> Result<&'static Parameter, SqlError> {
    REPORTED
        .iter()
        .chain(UNREPORTED)
        .find(|parameter| parameter.0.eq_ignore_ascii_case(name))
        .ok_or_else(|| {
            let message = format!(
                "unrecognized configuration parameter \"{name}\"; SHOW ALL lists the parameters"
            );
            SqlError::new(sqlstate::UNDEFINED_OBJECT, message)
        })
}

/// Returns a time zone's name, or its offset in the POSIX form `<+02:00>-02:00`.
///
/// As in PostgreSQL, a plain number counts hours east of Greenwich, whereas `+02:00` and `GMT+2` count west.
fn parse_zone(value: &str) -> Option<String> {
    let uppercase = value.to_uppercase();
    let after_label = uppercase.split_once('>').map_or(uppercase.as_str(), |(_, offset)| offset);
    let offset =
        uppercase.strip_prefix("GMT").or(uppercase.strip_prefix("UTC")).unwrap_or(after_label);
    let (hours, minutes) = offset.split_once(':').unwrap_or((offset, "0"));

    let minutes_east = match (value.parse::<f64>(), hours.parse::<f64>(), minutes.parse::<u8>()) {
        (Ok(hours), ..) => hours * 60.0,
        (_, Ok(hours), Ok(minutes @ 0..60)) => -(hours * 60.0 + f64::from(minutes).copysign(hours)),
        _ if matches!(uppercase.as_str(), "UTC" | "GMT") => return Some(uppercase),
        _ => return value.parse::<Tz>().is_ok().then(|| value.to_owned()),
    };

    let minutes = minutes_east.abs().round() as u32;
    let offset = format!("{:02}:{:02}", minutes / 60, minutes % 60);
    let zone = if minutes_east < 0.0 {
        format!("<-{offset}>+{offset}")
    } else {
        format!("<+{offset}>-{offset}")
    };
    (minutes_east.abs() < 16.0 * 60.0).then_some(zone)
}

fn parse_timeout(value: &str) -> Option<Duration> {
    let (number, unit) =
        value.find(char::is_alphabetic).map_or((value, "ms"), |start| value.split_at(start));
    let (_, unit_millis) = MILLIS_PER_UNIT.into_iter().find(|(name, _)| *name == unit.trim())?;
    let millis = number.trim().parse::<f64>().ok()? * f64::from(unit_millis);
    (millis >= 0.0).then(|| Duration::from_millis(millis.ceil() as u64))
}

fn format_timeout(timeout: Duration) -> String {
    let millis = timeout.as_millis();
    let unit = MILLIS_PER_UNIT
        .into_iter()
        .find(|&(_, size)| millis > 0 && millis.is_multiple_of(size.into()));
    unit.map_or("0".to_owned(), |(name, size)| format!("{}{name}", millis / u128::from(size)))
}
