//! The authentication and TLS flags, which all commands accept.
//!
//! **Invariant**: a password or token on the command line is removed from the process list immediately.

use std::ffi::OsString;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Result, anyhow, bail};
use stela_client::secure::{Credentials, Security};
use stela_common::fs;
use stela_common::guard::{Guard, SecurityFiles};

/// The credential flags of commands. Servers have additional ones.
pub const CREDENTIAL_FLAGS: [&str; 9] = [
    "user",
    "password",
    "password_file",
    "token",
    "token_file",
    "tls_ca",
    "tls_cert",
    "tls_key",
    PEER_SECRETS_FLAG,
];
/// The flag for the servers' shared secrets. Anyone who can read them has full control of the cluster, and can reset a
/// lost password.
const PEER_SECRETS_FLAG: &str = "peer_secrets";
/// The flags whose values are secret.
const SENSITIVE_FLAGS: [&str; 2] = ["password", "token"];
/// The maximum size of a file with a password or a token.
const MAX_SECRET_FILE_BYTES: u64 = 64 << 10;

/// The description of these flags, which is appended to the help of each command.
pub const HELP: &str = "\
For a cluster with users: --user NAME --password-file FILE, or --token-file FILE. With TLS: --tls-ca FILE, or system; \
and --tls-cert FILE --tls-key FILE for a certificate of your own. The environment works too, as STELA_USER. \
--peer-secrets FILE authenticates as a server.";

/// The credentials that were read first. A file such as a pipe cannot be read again.
static APPLIED: OnceLock<Credentials> = OnceLock::new();

/// Returns the credentials of this process, for a child that must log in as the same user.
#[must_use]
pub fn applied() -> Credentials {
    APPLIED.get().cloned().unwrap_or_default()
}

/// Reads the flags and installs them as the credentials of this process. `get` returns the value of a flag, or an empty
/// string if it was not given.
///
/// # Errors
/// Fails if a file cannot be read or the flags are inconsistent.
pub fn apply(get: impl Fn(&str) -> String) -> Result<()> {
    let credentials = read(&get)?;
    if credentials.tls_ca.is_some()
        || credentials.tls_cert.is_some()
        || credentials.user.is_some()
        || credentials.token.is_some()
        || credentials.peer_secrets.is_some()
    {
        Security::new(&credentials).map_err(anyhow::Error::msg)?.set_process_default();
    }
    APPLIED.get_or_init(|| credentials);
    Ok(())
}

fn path(get: &impl Fn(&str) -> String, name: &str) -> Option<PathBuf> {
    Some(get(name)).filter(|path| !path.is_empty()).map(Into::into)
}

fn certificate(get: &impl Fn(&str) -> String) -> Result<Option<(PathBuf, PathBuf)>> {
    match (path(get, "tls_cert"), path(get, "tls_key")) {
        (Some(cert), Some(key)) => Ok(Some((cert, key))),
        (None, None) => Ok(None),
        (Some(_), None) => Err(anyhow!("--tls_cert needs its key: give --tls_key")),
        (None, Some(_)) => Err(anyhow!("--tls_key needs its certificate: give --tls_cert")),
    }
}

/// Reads a password or a token from the file that `flag` names, without the final line breaks.
///
/// # Errors
/// Fails if the file is unreadable, empty, too large or not text. The message never quotes its contents.
pub fn read_secret_file(flag: &str, path: &Path) -> Result<String> {
    let source = format!("--{flag}={}", path.display());
    let mut bytes = Vec::new();
    let length = fs::open_read(path)
        .and_then(|file| file.take(MAX_SECRET_FILE_BYTES + 1).read_to_end(&mut bytes))
        .map_err(|error| {
            anyhow!("cannot read {source}: {error}; correct the path or its permissions")
        })?;
    if length as u64 > MAX_SECRET_FILE_BYTES {
        bail!(
            "{source} has more than {MAX_SECRET_FILE_BYTES} bytes: it must contain only the secret"
        );
    }

    let text =
        decode_text(&bytes).ok_or_else(|| anyhow!("{source} is not text: save it as UTF-8"))?;
    match text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']) {
        "" => bail!("{source} is empty: write the secret into its first line"),
        secret => Ok(secret.to_owned()),
    }
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark, which Windows tools write.
fn decode_text(bytes: &[u8]) -> Option<String> {
    let decode_unit = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8(bytes.to_vec()).ok(),
    };
    let units: Option<Vec<u16>> =
        bytes.chunks(2).map(|pair| pair.try_into().ok().map(decode_unit)).collect();
    String::from_utf16(&units?).ok()
}

fn read(get: &impl Fn(&str) -> String) -> Result<Credentials> {
    let secret = |name: &str| {
        let file = format!("{name}_file");
        let Some(path) = path(get, &file) else { return Ok(get(name)) };
        read_secret_file(&file, &path)
    };
    let user = get("user");
    let password = secret("password")?;
    let token = secret("token")?;

    let tls_ca = path(get, "tls_ca");
    let mut tls_cert = certificate(get)?;
    // A server may have a certificate without verifying its peers. Only servers have `--db_root_path`.
    if tls_ca.is_none() && tls_cert.is_some() && path(get, "db_root_path").is_some() {
        tls_cert = None;
    }

    // A password without a user is ignored, because the first release ignored passwords and scripts may still pass one.
    Ok(Credentials {
        tls_ca,
        tls_cert,
        user: (!user.is_empty()).then_some((user, password)),
        token: Some(token).filter(|token| !token.is_empty()),
        peer_secrets: path(get, PEER_SECRETS_FLAG),
    })
}

/// Builds a server's authentication settings from the flags.
///
/// # Errors
/// Fails in the same cases as [`apply`].
pub fn guard(cluster: &str, get: impl Fn(&str) -> String) -> Result<Guard> {
    let files = SecurityFiles {
        tls: certificate(&get)?,
        tls_ca: path(&get, "tls_ca"),
        tls_crl: path(&get, "tls_crl"),
        peer_secrets: path(&get, PEER_SECRETS_FLAG),
        replication_secrets: path(&get, "replication_secrets"),
    };
    Guard::new(cluster, &files).map_err(anyhow::Error::msg)
}

/// Removes the credential flags from a command's arguments and applies them, with the environment as a fallback.
///
/// # Errors
/// Fails in the same cases as [`apply`], or if a flag has no value.
pub fn extract_and_apply(args: &mut Vec<OsString>) -> Result<()> {
    let flags = extract_flags(args)?;
    apply(|name| {
        // The last occurrence of a flag wins.
        if let Some((_, value)) = flags.iter().rev().find(|(flag, _)| *flag == name) {
            return value.clone();
        }

        // Environment variables that are meant for a server do not apply to commands.
        let is_overridden = flags.iter().any(|(flag, _)| overrides_variable(flag, name));
        if !CREDENTIAL_FLAGS.contains(&name) || name == PEER_SECRETS_FLAG || is_overridden {
            return String::new();
        }
        std::env::var(format!("STELA_{}", name.to_ascii_uppercase())).unwrap_or_default()
    })
}

/// Returns whether a flag on the command line hides the environment variable of another flag.
///
/// Without this rule, the order among credentials would decide who logs in. For example, an admin's `STELA_TOKEN` would
/// win over `--user=reader`, and so would a server's `STELA_TLS_CERT`.
#[must_use]
pub fn overrides_variable(given: &str, other: &str) -> bool {
    let hidden: &[&str] = match given {
        "user" | "password" | "password_file" => {
            &["token", "token_file", "tls_cert", "tls_key", PEER_SECRETS_FLAG]
        }
        "token" | "token_file" => &["tls_cert", "tls_key", PEER_SECRETS_FLAG],
        // A server needs its peer secrets beside its certificate.
        "tls_cert" => &["user", "token", "token_file"],
        _ => &[],
    };

    // A secret's file otherwise takes precedence over the secret.
    let is_its_file =
        SENSITIVE_FLAGS.contains(&given) && other.strip_suffix("_file") == Some(given);
    hidden.contains(&other) || is_its_file
}

/// Removes the credential flags that precede `--` from the arguments, and returns their names and values.
fn extract_flags(args: &mut Vec<OsString>) -> Result<Vec<(&'static str, String)>> {
    let mut flags = Vec::new();
    let mut i = 0;
    while i < args.len() {
        let Some(word) = args[i].to_str() else {
            i += 1;
            continue;
        };
        if word == "--" {
            break;
        }

        let (name, value) = match word.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (word, None),
        };
        let Some(name) = credential_flag(name) else {
            i += 1;
            continue;
        };

        // Without `=`, the value is the next argument.
        args.remove(i);
        let value = match value {
            Some(value) => value,
            None if i < args.len() => args.remove(i).to_string_lossy().into_owned(),
            None => bail!("--{name} needs a value"),
        };
        flags.push((name, value));
    }
    Ok(flags)
}

/// Returns the name of the credential flag that an argument such as `--token-file` spells, if any.
fn credential_flag(argument: &str) -> Option<&'static str> {
    let name = argument.strip_prefix("--")?.replace('-', "_");
    CREDENTIAL_FLAGS.into_iter().find(|flag| **flag == name)
}

/// Overwrites passwords and tokens in the process's arguments, which every user on this machine can read.
pub fn redact_arguments() {
    let Ok(line) = fs::read("/proc/self/cmdline") else { return };
    let mut word_offset = 0;
    let mut secret_follows = false;
    for word in line.split(|byte| *byte == 0) {
        let name = word.split(|byte| *byte == b'=').next().unwrap_or_default();
        let text = String::from_utf8_lossy(name).trim_start_matches('-').replace('-', "_");
        let is_flag = name.starts_with(b"-") && SENSITIVE_FLAGS.contains(&text.as_str());

        if secret_follows {
            overwrite(word_offset, word.len());
        } else if is_flag && word.len() > name.len() {
            // The secret follows the `=` within this argument.
            let secret_start = name.len() + 1;
            overwrite(word_offset + secret_start, word.len() - secret_start);
        }

        secret_follows = is_flag && word.len() == name.len();
        word_offset += word.len() + 1;
    }
}

/// Overwrites bytes in the memory from which the kernel reads the process's arguments.
#[allow(unsafe_code)]
fn overwrite(offset: usize, len: usize) {
    let Ok(stat) = fs::read_to_string("/proc/self/stat") else { return };
    // The process name may contain spaces. The fields after it start at number 3.
    let fields: Vec<&str> =
        stat.rsplit_once(") ").map_or("", |(_, rest)| rest).split_whitespace().collect();
    let number = |field: usize| fields.get(field - 3).and_then(|text| text.parse::<usize>().ok());

    // Fields 48 and 49 are `arg_start` and `arg_end`.
    let Some(begin) = number(48) else { return };
    let Some(end) = number(49) else { return };
    if begin == 0 || begin + offset + len > end {
        return;
    }

    // SAFETY: the kernel reports that this range holds the arguments of this process. The memory is writable and
    // belongs to the process for its entire lifetime. No other thread is running yet, and the arguments were copied
    // earlier.
    unsafe { std::ptr::write_bytes((begin + offset) as *mut u8, b'x', len) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_extracted_from_any_position() {
        let words = |text: &str| text.split(' ').map(OsString::from).collect::<Vec<_>>();
        let mut args = words("backup list --user=ann --from x --password pw --all -- --user=bob");
        extract_and_apply(&mut args).unwrap();
        assert_eq!(args, words("backup list --from x --all -- --user=bob"));
        extract_and_apply(&mut words("x --password=pw")).unwrap();
        for (wrong, reason) in [
            ("x --tls-cert=a", "give --tls_key"),
            ("x --tls_cert=a --tls_key=b --endpoint=c:1", "give --tls_ca"),
            ("x --token_file=/nowhere/t", "/nowhere/t"),
            ("x --user", "needs a value"),
        ] {
            let error = extract_and_apply(&mut words(wrong)).unwrap_err().to_string();
            assert!(error.contains(reason), "{wrong}: {error}");
        }
    }
}
