//! The arguments that name a running cluster, and a table of it.

use stela_client::Options;

/// A cluster.
#[derive(clap::Args, Clone, Debug)]
pub struct OfCluster {
    /// The cluster's nameservers; one that answers is enough
    #[arg(
        long,
        alias = "zk_cluster",
        value_name = "HOST:PORT,...",
        required = true,
        value_delimiter = ','
    )]
    pub nameservers: Vec<String>,
    /// The name of the cluster (default: the one that answers)
    #[arg(long, alias = "zk_root_path", value_name = "NAME")]
    pub cluster: Option<String>,
}

/// A table, and the cluster that has it.
#[derive(clap::Args, Clone, Debug)]
pub struct OfTable {
    /// The cluster that has the table.
    #[command(flatten)]
    pub at: OfCluster,
    /// The table's database
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub db: String,
    /// The table
    #[arg(long, value_name = "NAME")]
    pub table: String,
}

impl OfCluster {
    /// How a client connects to the cluster.
    pub fn options(&self) -> Options {
        let cluster = self.cluster.as_deref().map(|name| name.trim_start_matches('/').to_owned());
        Options { cluster, ..Options::new(self.nameservers.clone()) }
    }
}

impl OfTable {
    /// How a client connects to the cluster.
    pub fn options(&self) -> Options {
        self.at.options()
    }
}
