//! Restores the users and the access policy of a backup.
//!
//! **Invariants**
//! * Write access to the backup location never grants access to a cluster that already has users or tables.
//! * Rows that needed a login enter an open cluster only if the operator accepts that.

use stela_client::Client;
use stela_common::guard::Access;
use stela_types::code::Code;

use crate::layout::ACCESS_FILE;
use crate::location::{BackupLocation, Error};
use crate::manifest::Backup;
use crate::selection::{OpenTarget, RestoreOptions};

const NO_AUTHENTICATION_WARNING: &str = "this cluster is open: anyone who can reach it can read and change everything (docs/operate/security.md)";

/// Returns the access policy of a backup, as JSON and decoded, or `None` if it has none.
async fn read_policy(
    location: &BackupLocation,
    backup: &Backup,
) -> Result<Option<(String, Access)>, Error> {
    let bytes = match location.read(&Backup::path(&backup.name, ACCESS_FILE)).await {
        Err(Error::Missing(_)) => return Ok(None),
        bytes => bytes?,
    };

    let text = String::from_utf8_lossy(&bytes).into_owned();
    let access = serde_json::from_str(&text).map_err(|error| Error::Corrupt(error.to_string()))?;
    Ok(Some((text, access)))
}

/// Ensures that the cluster requires a login if the backup's cluster did, or may have. `is_new` means that it has no
/// tables.
///
/// # Errors
/// Fails if the cluster stays open.
pub(crate) async fn protect_rows(
    client: &Client,
    location: &BackupLocation,
    backup: &Backup,
    options: &RestoreOptions,
    is_new: bool,
) -> Result<(), Error> {
    let policy = match read_policy(location, backup).await {
        _ if options.open_target == OpenTarget::Accept => return Ok(()),
        Ok(Some((text, access))) if access.on => Ok(text),
        Ok(_) => return Ok(()),
        Err(reason) => Err(reason),
    };

    // Only a cluster that requires a login denies this request.
    let admin = client.admin();
    match admin.show_access().await {
        Ok(target) if !target.on => {}
        Err(error) if error.code != Code::NotAllowed => {
            let text = format!("cannot tell whether this cluster requires a login: {}", error.text);
            return Err(Error::Rejected(text));
        }
        _ => return Ok(()),
    }

    let may_get_users = is_new && options.db.is_none();
    let detail = match policy {
        Err(reason) => format!(" Its access policy cannot be read: {reason}."),
        Ok(text) if may_get_users && options.open_target == OpenTarget::Secure => {
            let Err(error) = admin.bring_users(&text, Some(true)).await else { return Ok(()) };
            format!(" The backup's users cannot secure it: {}.", error.text)
        }
        Ok(_) if may_get_users => {
            " To restore the users first, give the credentials of one of the backup's admins."
                .to_owned()
        }
        Ok(_) => String::new(),
    };
    Err(Error::Rejected(format!(
        "no rows are restored, because those of backup {} may need a login, and this cluster is open.{detail} \
         You can also secure the cluster yourself (docs/operate/security.md), or give --insecure",
        backup.name
    )))
}

/// Restores the users into a new cluster, and enables authentication if the source cluster required it. Returns a note
/// for the operator, if any. `is_new` means that the cluster had no tables before the restore.
///
/// # Errors
/// Fails with a message for the operator if the cluster was to get the users, but is not known to have them.
pub(crate) async fn restore_users(
    client: &Client,
    location: &BackupLocation,
    backup: &Backup,
    is_new: bool,
) -> Result<Option<String>, String> {
    let admin = client.admin();
    // With authentication enabled, only an admin can read the policy.
    let is_open = || async { admin.show_access().await.is_ok_and(|policy| !policy.on) };

    let (text, access) = match read_policy(location, backup).await {
        Ok(Some(policy)) => policy,
        Ok(None) => {
            let text = format!(
                "backup {} has no access policy, and {NO_AUTHENTICATION_WARNING}",
                backup.name
            );
            return Ok(is_open().await.then_some(text));
        }
        Err(reason) => {
            let is_open = is_open().await;
            return Ok(not_restored(&reason, is_open));
        }
    };
    if access.users.is_empty() {
        return Ok(None);
    }

    // Write access to the backup location must not grant access to a cluster that is in use.
    let names = access.users.keys().cloned().collect::<Vec<_>>().join(", ");
    if !is_new {
        let reason = format!("this cluster was in use before ({names})");
        let is_open = access.on && is_open().await;
        return Ok(not_restored(&reason, is_open));
    }

    let tls =
        if access.tls { ". Connections had to be encrypted: stela access on --tls" } else { "" };
    match admin.bring_users(&text, access.on.then_some(true)).await {
        Ok(_) if access.on => Ok(Some(format!(
            "all users must log in again, with the passwords and tokens from the backup: {names}{tls}"
        ))),
        Ok(_) => {
            Ok(Some(format!("these users are back, with their passwords and tokens: {names}")))
        }
        Err(e) if e.code == Code::NotAllowed => {
            Ok(not_restored(&"only an admin can do that", false))
        }
        Err(e) if e.code != Code::InvalidParameter => Err(format!(
            "the tables are restored, but the users and the required login may not be: {}. \
             Check with stela access show, and if necessary drop the tables and restore again",
            e.text
        )),
        Err(e) if access.on && is_open().await => Ok(Some(format!(
            "the cluster of the backup required authentication, and {NO_AUTHENTICATION_WARNING}. {}",
            e.text
        ))),
        Err(e) => Ok(not_restored(&e.text, false)),
    }
}

fn not_restored(reason: &dyn std::fmt::Display, is_open: bool) -> Option<String> {
    let open = if is_open { format!(", and {NO_AUTHENTICATION_WARNING}") } else { String::new() };
    Some(format!("the users are not restored: {reason}{open}"))
}
