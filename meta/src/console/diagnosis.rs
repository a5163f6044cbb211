//! The JSON response of `GET /console/diagnosis`: the findings of `stela doctor`, and the latencies of the tablets.
//!
//! The doctor is a client of the cluster and lives in the `stela` binary, which passes it in as a [`Diagnose`]. It runs
//! with the nameserver's own credentials. Viewers need the role that `stela doctor` needs, so they learn nothing more.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use stela_client::Options;

use crate::group::Group;

/// The minimum time for which a diagnosis is reused. It costs a request to every server.
pub(super) const DIAGNOSIS_TTL: Duration = Duration::from_secs(5);
/// The timeout of each request, which is how long an unreachable server delays a diagnosis.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Examines the cluster that the options lead to, and returns a JSON object for the console's page.
pub type Diagnose = fn(Options) -> BoxFuture<'static, Value>;

/// Examines this nameserver's cluster.
pub(super) async fn diagnose(group: &Group) -> Bytes {
    let config = group.config();
    let mut members: Vec<String> =
        group.members().into_iter().map(|(_, endpoint)| endpoint).collect();
    if members.is_empty() {
        members.extend(config.list());
    }
    let options = Options {
        cluster: Some(config.cluster.clone()),
        timeout: REQUEST_TIMEOUT,
        ..Options::new(members)
    };
    let diagnosis = match config.diagnose {
        Some(diagnose) => diagnose(options).await,
        None => json!({ "error": "this nameserver was started without a doctor" }),
    };
    diagnosis.to_string().into()
}
