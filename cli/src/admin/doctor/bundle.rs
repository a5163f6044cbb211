//! Writes a support bundle with the collected state of a cluster.
//!
//! **Invariant**: the bundle contains no rows and no secrets. Metrics contain neither, and metadata is limited to what
//! commands such as `showtable` display.

use std::path::Path;

use anyhow::{Context as _, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use stela_common::clock::wall_ms;
use stela_common::fs;
use stela_doctor::facts::Facts;
use stela_doctor::health::Health;
use stela_doctor::report;

/// Writes the archive.
pub(super) fn write(path: &Path, facts: &Facts, health: &Health) -> Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    let mut add = |name: String, text: String| {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(wall_ms() / 1000);
        archive.append_data(&mut header, format!("stela/{name}"), text.as_bytes())
    };

    add("findings.txt".into(), report::text(health, facts))?;
    add("nameservers.txt".into(), format!("{:#?}\n", facts.members))?;
    add("tablets.txt".into(), format!("{:#?}\n", facts.tablets))?;
    add("tables.txt".into(), format!("{:#?}\n", facts.tables))?;
    add("operations.txt".into(), format!("{:#?}\n", facts.ops))?;
    if let Some(placement) = &facts.placement {
        add("placement.txt".into(), format!("{placement:#?}\n"))?;
        add("quotas.txt".into(), format!("{:#?}\n", facts.quotas))?;
    }

    for (endpoint, metrics) in &facts.servers {
        let text = match metrics {
            Ok(metrics) => metrics.text.clone(),
            Err(reason) => format!("{reason}\n"),
        };
        add(format!("metrics/{}.txt", endpoint.replace([':', '/'], "_")), text)?;
    }

    let bytes = archive.into_inner()?.finish()?;
    fs::write(path, bytes).with_context(|| format!("cannot write {}", path.display()))
}
