//! The metrics of one server, and the values that are derived from them.

use std::collections::BTreeMap;

/// The figures of one server, as `/metrics` has them.
#[derive(Clone, Default, Debug)]
pub(super) struct Figures {
    /// The text.
    pub(super) text: String,
    /// Values by name, with their labels.
    pub(super) values: BTreeMap<String, f64>,
    /// How far its clock is ahead of the one here, in seconds.
    pub(super) ahead: f64,
}

impl Figures {
    /// Reads the text. `asked` is the time in the middle of the request, in seconds.
    pub(super) fn parse(text: String, asked: f64) -> Self {
        let line = |line: &str| {
            let (name, value) = line.rsplit_once(' ')?;
            Some((name.to_owned(), value.parse().ok()?))
        };
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let values: BTreeMap<String, f64> = lines.filter_map(line).collect();
        let ahead = values.get("stela_clock_seconds").map_or(0.0, |clock| clock - asked);
        Self { text, values, ahead }
    }

    /// A value without labels.
    pub(super) fn get(&self, name: &str) -> Option<f64> {
        self.values.get(name).copied()
    }

    /// The label of a value that has it.
    pub(super) fn label(&self, name: &str, label: &str) -> Option<&str> {
        let found = self.values.keys().find_map(|key| key.strip_prefix(name)?.strip_prefix('{'))?;
        let rest = found.split_once(&format!("{label}=\""))?.1;
        rest.split('"').next()
    }
}

/// The share of syncs that took longer than 0.1 s: since the earlier figures, or of all.
pub(super) fn slow_syncs(figures: &Figures, earlier: Option<&Figures>) -> f64 {
    let share = |name: &str| {
        let since = |name: &str| {
            let before = earlier.and_then(|figures| figures.get(name)).unwrap_or(0.0);
            figures.get(name).map(|now| now - before)
        };
        let enough = if earlier.is_some() { 1.0 } else { 100.0 };
        let all = since(&format!("{name}_count")).filter(|all| *all >= enough)?;
        let fast = since(&format!("{name}_bucket{{le=\"0.1\"}}"))?;
        Some(1.0 - fast / all)
    };
    let all =
        ["stela_tablet_sync_seconds", "stela_raft_sync_seconds"].into_iter().filter_map(share);
    all.fold(0.0, f64::max)
}
