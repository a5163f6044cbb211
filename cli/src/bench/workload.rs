//! The workloads that the benchmark can run.

/// The kind of requests that the callers send.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(super) enum Workload {
    /// Store rows
    Put,
    /// Read the newest row of a key
    Get,
    /// Read the newest rows of a key
    Scan,
    /// Both puts and gets
    Mixed,
    /// Create and drop databases: writes to the nameservers
    Metadata,
}

impl Workload {
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Scan => "scan",
            Self::Mixed => "mixed",
            Self::Metadata => "metadata",
        }
    }
}
