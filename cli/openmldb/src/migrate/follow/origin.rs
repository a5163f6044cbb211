//! The arguments that identify a running OpenMLDB cluster, and its credentials.

use std::path::PathBuf;

use crate::push::nameserver::Nameservers;
use anyhow::{Context as _, Result};
use stela_common::fs;

#[derive(clap::Args, Clone, Debug)]
pub(super) struct Origin {
    /// Nameservers of OpenMLDB
    #[arg(long, value_name = "HOST:PORT,...", required = true, value_delimiter = ',')]
    from: Vec<String>,
    /// The user in OpenMLDB
    #[arg(long, value_name = "NAME", default_value = "root")]
    from_user: String,
    /// A file with the password of that user (default: no password)
    #[arg(long, value_name = "FILE")]
    from_password_file: Option<PathBuf>,
}

impl Origin {
    pub(super) fn nameservers(&self) -> Result<Nameservers> {
        let read = |path: &PathBuf| {
            fs::read_to_string(path)
                .with_context(|| format!("cannot read --from-password-file {}", path.display()))
        };
        let text = self.from_password_file.as_ref().map(read).transpose()?.unwrap_or_default();
        // An editor may have added a byte order mark or a final line break.
        let password = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
        Ok(Nameservers::new(self.from.clone()).login(&self.from_user, password))
    }
}
