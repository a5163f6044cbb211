//! Restores the users and the access policy of a backup.
//!
//! Invariant: write access to the backup location never grants access to a cluster that already has users or tables.

use stela_client::Client;
use stela_common::guard::Access;
use stela_types::code::Code;

use crate::layout::ACCESS_FILE;
use crate::location::{BackupLocation, Error};
use crate::manifest::Backup;

const NO_AUTHENTICATION_WARNING: &str = "this cluster is open: anyone who can reach it can read and change everything (docs/operate/security.md)";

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

    let text = match location.read(&Backup::path(&backup.name, ACCESS_FILE)).await {
        Ok(text) => text,
        Err(Error::Missing(_)) => {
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

    let text = String::from_utf8_lossy(&text);
    let access: Access = match serde_json::from_str(&text) {
        Ok(access) => access,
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
