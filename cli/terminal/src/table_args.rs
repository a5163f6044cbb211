//! The arguments that select a running cluster and one of its tables.

use stela_client::Options;

/// The arguments that select a cluster.
#[derive(clap::Args, Clone, Debug)]
pub struct ClusterSelector {
    /// The cluster's nameservers; one reachable address is enough
    #[arg(
        long,
        alias = "zk_cluster",
        value_name = "HOST:PORT,...",
        required = true,
        value_delimiter = ','
    )]
    pub nameservers: Vec<String>,
    /// The expected cluster name (default: any)
    #[arg(long, alias = "zk_root_path", value_name = "NAME")]
    pub cluster: Option<String>,
}

/// The arguments that select a table and its cluster.
#[derive(clap::Args, Clone, Debug)]
pub struct TableSelector {
    /// The cluster that has the table.
    #[command(flatten)]
    pub at: ClusterSelector,
    /// The table's database
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub db: String,
    /// The table
    #[arg(long, value_name = "NAME")]
    pub table: String,
}

impl ClusterSelector {
    /// Returns the client options for connecting to the cluster.
    pub fn options(&self) -> Options {
        let cluster = self.cluster.as_deref().map(|name| name.trim_start_matches('/').to_owned());
        Options { cluster, ..Options::new(self.nameservers.clone()) }
    }
}

impl TableSelector {
    /// Returns the client options for connecting to the cluster.
    pub fn options(&self) -> Options {
        self.at.options()
    }
}
