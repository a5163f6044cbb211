//! `stela cluster recover`: restarts the Raft group from one surviving nameserver after a loss of quorum.
//!
//! Invariant: nothing changes until the consequences have been shown and accepted twice: with `--accept-loss`, and at
//! the prompt or with `--yes`.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use stela_meta::raft::recovery::{self, RecoverySummary};

use super::{block_on, confirm};

pub(super) fn run(dir: &Path, accept_loss: bool, yes: bool) -> Result<ExitCode> {
    block_on(async {
        let survivor = recovery::inspect_directory(dir).await?;
        crate::print_stdout(&describe(&survivor));

        if !accept_loss {
            crate::print_stdout(
                "Nothing was changed. If the others are permanently lost, repeat the command with --accept-loss.\n",
            );
            return Ok(ExitCode::FAILURE);
        }
        if !confirm("Give up the other nameservers and what only they had?", yes)? {
            crate::print_stdout("Nothing was changed.\n");
            return Ok(ExitCode::FAILURE);
        }

        recovery::recover(dir).await?;
        let endpoint = survivor.endpoint;
        crate::print_stdout(&format!(
            "{endpoint} is the only nameserver now. Start it with its usual flags. Leave the tablets running, and start any that are down. Then run stela cluster adopt, start new nameservers with empty directories, and add them with stela cluster add.\n"
        ));
        Ok(ExitCode::SUCCESS)
    })
}

fn describe(survivor: &RecoverySummary) -> String {
    let RecoverySummary { endpoint, others, cluster, last, tables, tablets, .. } = survivor;
    let others = match others.as_slice() {
        [] => "It is the only nameserver, and needs no recovery.".to_owned(),
        others => format!(
            "This nameserver may lack the latest changes of the others ({}): tables created, changed or dropped, and leaders elected. Rows are on the tablets, and stay there.",
            others.join(", ")
        ),
    };

    format!(
        "Nameserver {endpoint} of cluster {cluster} has everything up to entry {last} (tables: {}, tablets: {}).\n{others}\n",
        tables.len(),
        tablets.len()
    )
}
