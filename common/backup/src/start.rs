//! Starts a new backup, or resumes an interrupted one.

use stela_common::clock::wall_ms;

use crate::begun::{Begun, Part, refuse_running, this_process};
use crate::keep::BackupFolder;
use crate::layout::new_name;
use crate::place::{Error, Place};

/// Starts a backup, or resumes an interrupted one of the same cluster and scope.
pub(crate) async fn begin(
    place: &Place,
    all: &[BackupFolder],
    id: &str,
    of: &str,
) -> Result<(Begun, Vec<Part>), Error> {
    let secret = format!("{:032x}", rand::random::<u128>());
    let same = all.iter().find_map(|found| match found {
        BackupFolder::Unfinished(begun) if begun.id == id && begun.of == of => Some(begun),
        _ => None,
    });
    let Some(begun) = same else {
        let now = wall_ms();
        let (id, of) = (id.to_owned(), of.to_owned());
        let begun = Begun { name: new_name(now), id, of, begun: now, secret, by: this_process() };
        begun.write(place).await?;
        return Ok((begun, Vec::new()));
    };
    refuse_running(place, begun).await?;
    tracing::info!(name = begun.name, "resuming an interrupted backup");
    // The new secret fences off tablets that still work for the interrupted process.
    let begun = Begun { secret, by: this_process(), ..begun.clone() };
    begun.write(place).await?;
    let parts = begun.parts(place).await?;
    Ok((begun, parts))
}
