//! Captures the HTTP responses of a server: the results of API calls, and the names of its metrics.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use stela_client::secure::{Credentials, Security};
use stela_golden as golden;
use tonic::codegen::http::Request;

use super::WAIT_TIMEOUT;
use super::commands::field_types;
use crate::cluster::{Cluster, Role};
use crate::wait::until_ok;

const REPLACING_TABLE: &str = r#"{"name":"s","columns":[{"name":"site","type":"string"},{"name":"room","type":"string"},{"name":"at","type":"timestamp"},{"name":"v","type":"double"}],"indexes":[{"columns":["site","room"],"time":"at"}],"partitions":1,"replace":"time","exist_ok":true}"#;
const TABLE_IN_SECONDS: &str = r#"{"name":"m","columns":[{"name":"meter","type":"string"},{"name":"at","type":"bigint"},{"name":"n","type":"int"}],"indexes":[{"columns":["meter"],"time":"at","time_unit":"s"}],"ttl_rows":5000,"partitions":1,"min_insync":1,"sync":"interval:100","leader_zone":"east"}"#;
const TEMPERATURES: &str = r#"{"name":"temperatures","columns":[{"name":"sensor","type":"string"},{"name":"at","type":"timestamp"},{"name":"n","type":"bigint"}],"indexes":[{"columns":["sensor"],"time":"at"}],"partitions":1}"#;
const FEATURES: &str = r#"{"definition":{"table":"m","current_event":true,"windows":[{"name":"hour","range":"1h","aggregates":["count(*)","sum(n)"]},{"name":"last2","rows":2,"where":"n > 1","aggregates":["lag1(n)"]}],"lookups":[{"name":"latest","table":"m","columns":["n"]}]},"entities":[{"meter":"a","at":1766203300,"n":5},{"meter":"b","at":1766203300}]}"#;

/// The calls, which are sent in this order to a cluster without tables. A word after the path is the request's
/// idempotency key.
const CALLS: &[(&str, &str, &str)] = &[
    ("POST", "/dbs", r#"{"name":"web"}"#),
    ("POST", "/dbs", r#"{"name":"web"}"#),
    ("POST", "/dbs", r#"{"names":"web"}"#),
    ("GET", "/dbs", ""),
    (
        "POST",
        "/dbs/web/tables",
        r#"{"name":"t","columns":[{"name":"city","type":"string","not_null":true},{"name":"at","type":"timestamp"},{"name":"c","type":"double"},{"name":"day","type":"date"}],"indexes":[{"columns":["city"],"time":"at"},{"name":"by_day","columns":["day"]}],"ttl_rows":10,"partitions":1,"replicas":1}"#,
    ),
    ("POST", "/dbs/web/tables", r#"{"name":"u","columns":[{"name":"a","type":"text"}]}"#),
    ("POST", "/dbs/none/tables", r#"{"name":"t"}"#),
    ("GET", "/dbs/web/tables", ""),
    ("GET", "/dbs/web/tables/t", ""),
    ("GET", "/dbs/none/tables", ""),
    ("GET", "/dbs/web/tables/none", ""),
    ("PUT", "/dbs/web/tables/t", r#"{"value":[["rome",1766200000000,1.5,"2026-12-20"]]}"#),
    ("PUT", "/dbs/web/tables/t", r#"{"value":[["rome"]]}"#),
    (
        "POST",
        "/dbs/web/tables/t/rows",
        r#"[{"city":"rome","at":1766200001000,"c":2},{"city":"oslo","at":1766200001000,"day":"2026-12-21","time":1766200001500}]"#,
    ),
    (
        "POST",
        "/dbs/web/tables/t/rows?if_absent=true",
        r#"{"city":"rome","at":1766200001000,"c":2}"#,
    ),
    ("POST", "/dbs/web/tables/t/rows id", r#"{"city":"rome","at":1766200002000}"#),
    ("POST", "/dbs/web/tables/t/rows id", r#"{"city":"rome","at":1766200002000}"#),
    ("POST", "/dbs/web/tables/t/rows", r#"{"city":"rome","at":17}"#),
    ("POST", "/dbs/web/tables/t/rows", r#"{"town":"rome"}"#),
    (
        "PUT",
        "/dbs/web/tables/t/rows",
        r#"{"expected":null,"row":{"city":"bonn","at":1766200000000}}"#,
    ),
    (
        "PUT",
        "/dbs/web/tables/t/rows",
        r#"{"expected":null,"row":{"city":"bonn","at":1766200000001}}"#,
    ),
    ("GET", "/dbs/web/tables/t/rows?city=rome", ""),
    ("GET", "/dbs/web/tables/t/rows?key=rome&limit=1", ""),
    ("GET", "/dbs/web/tables/t/rows?key=rome&limit=1&page=1766200002000.1", ""),
    ("GET", "/dbs/web/tables/t/rows?key=rome&from=1766200000000&to=1766200001000", ""),
    ("GET", "/dbs/web/tables/t/rows?key=2026-12-21&index=by_day&newest=true", ""),
    ("GET", "/dbs/web/tables/t/rows?newest=true", ""),
    ("GET", "/dbs/web/tables/t/rows?town=rome", ""),
    ("GET", "/dbs/web/tables/none/rows?key=rome", ""),
    ("GET", "/dbs/web/tables/t/count?city=rome", ""),
    ("DELETE", "/dbs/web/tables/t/rows?city=rome&to=1766200001000", ""),
    ("GET", "/dbs/web/tables/t/count?key=rome", ""),
    ("DELETE", "/dbs/web/tables/t/rows", ""),
    ("DELETE", "/dbs/web", ""),
    ("DELETE", "/dbs/web/tables/t", ""),
    ("DELETE", "/dbs/web", ""),
    ("POST", "/tables", r#"{"name":"notes","partitions":1}"#),
    ("POST", "/tables/notes/rows", r#"{"key":"k","value":{"base64":"/wA="},"time":1766200000000}"#),
    ("GET", "/tables/notes/rows?key=k", ""),
    ("DELETE", "/tables/notes", ""),
    // Replacing rows, filters, aggregates and changes of a table.
    ("POST", "/tables", REPLACING_TABLE),
    ("POST", "/tables", REPLACING_TABLE),
    (
        "POST",
        "/tables/s/rows",
        r#"[{"site":"a|b","room":"c","at":1766200000000,"v":1},{"site":"a","room":"b|c","at":1766200000000,"v":"NaN"},{"site":"a|b","room":"c","at":1766203600000,"v":9}]"#,
    ),
    ("POST", "/tables/s/rows", r#"{"site":"a|b","room":"c","at":"1766203600000","v":3}"#),
    ("POST", "/tables/s/rows", r#"[{"site":"a","at":1766200000000},{"site":"a","v":"x"}]"#),
    ("GET", "/tables/s", ""),
    ("GET", "/tables/s/rows?site=a&room=b%7Cc", ""),
    ("GET", "/tables/s/rows?site=a%7Cb&room=c&oldest_first=true&limit=1", ""),
    ("GET", "/tables/s/rows?site=a%7Cb&room=c&start=1766200000000&end=1766203600000", ""),
    ("GET", "/tables/s/rows?site=a%7Cb&room=c&where=v%3E1", ""),
    ("GET", "/tables/s/rows?site=a%7Cb&room=c&where=v%3E", ""),
    ("GET", "/tables/s/count?site=a%7Cb&room=c&where=v%3E1", ""),
    ("GET", "/tables/s/rows?site=a%7Cb&room=c&every=1h&window=2h&avg=v&count=true", ""),
    ("GET", "/tables/s/rows?by=site&every=1d&zone=Asia/Tokyo&max=v", ""),
    ("GET", "/tables/s/rows?sum=none", ""),
    ("DELETE", "/tables/s/rows?site=a&room=b%7Cc&end=1766200000", ""),
    ("PATCH", "/tables/s", r#"{"add_columns":[{"name":"note","type":"string"}],"ttl_rows":5}"#),
    ("PATCH", "/tables/s", r#"{"drop_indexes":["none"]}"#),
    ("GET", "/tables/s", ""),
    ("DELETE", "/tables/s", ""),
    // Line protocol, time units and features.
    ("POST", "/query", "q=CREATE+DATABASE+iot"),
    ("POST", "/query", "q=SELECT+1"),
    ("GET", "/ping", ""),
    (
        "POST",
        "/write?db=iot&precision=s",
        r#"cpu,zone=a,host=h usage=1.5,n=7i,up=true,state="ok" 1766200000"#,
    ),
    (
        "POST",
        "/write?db=iot&precision=s",
        r#"cpu,zone=a,host=h usage=1.5,n=7i,up=true,state="ok" 1766200000"#,
    ),
    ("POST", "/api/v2/write?bucket=iot&org=any", "cpu,host=h,zone=a load=2 1766200001000000000"),
    (
        "POST",
        "/write?db=iot&precision=ms",
        "cpu,host=h,zone=a usage=3 1766200002000\ncpu usage=1i\ncpu",
    ),
    ("POST", "/write?db=none", "cpu usage=1"),
    ("POST", "/api/v2/write?bucket=none", "cpu usage=1"),
    ("POST", "/write?db=iot&precision=days", "cpu usage=1"),
    ("GET", "/dbs/iot/tables/cpu/rows?key=cpu,host%3Dh,zone%3Da", ""),
    ("GET", "/dbs/iot/tables/cpu/rows?key=cpu,host%3Dh,zone%3Da&format=csv", ""),
    ("POST", "/dbs/iot/tables", TABLE_IN_SECONDS),
    ("GET", "/dbs/iot/tables/m", ""),
    (
        "POST",
        "/dbs/iot/tables/m/rows",
        r#"[{"meter":"a","at":1766196000,"n":2},{"meter":"a","at":1766199600,"n":6},{"meter":"a","at":1766203200,"n":4}]"#,
    ),
    ("POST", "/dbs/iot/features", FEATURES),
    ("POST", "/dbs/iot/features?format=csv", FEATURES),
    ("POST", "/dbs/iot/features", r#"{"definition":{"table":"m"},"entities":[]}"#),
    (
        "GET",
        "/dbs/iot/tables/m/rows?meter=a&variance=n&stddev_pop=n&delta=n&increase=n&rate=n&twa=n",
        "",
    ),
    ("GET", "/dbs/iot/tables/m/rows?meter=a&top2=n&bottom1=n&mode=n&frequent2=n&lag1=n", ""),
    ("GET", "/dbs/iot/tables/m/rows?meter=a&every=30m&max=n&fill=linear", ""),
    (
        "GET",
        "/dbs/iot/tables/m/rows?meter=a&every=2h&wall_clock=true&offset=15m&zone=-04:00&count=true",
        "",
    ),
    ("GET", "/dbs/iot/tables/m/rows?meter=a&start=2025-12-20T03:00:00Z", ""),
    ("GET", "/dbs/iot/tables/m/count?meter=a&where=n%20not%20between%20%3F%20and%205&param=3", ""),
    ("DELETE", "/dbs/iot/tables/m/rows?meter=a deletion", ""),
    ("POST", "/dbs/iot/tables/m/rows", r#"{"meter":"a","at":1766196000,"n":1}"#),
    ("DELETE", "/dbs/iot/tables/m/rows?meter=a deletion", ""),
    ("GET", "/dbs/iot/tables/m/count?meter=a", ""),
    ("POST", "/refresh", ""),
    ("DELETE", "/dbs/iot/tables/m", ""),
    ("DELETE", "/dbs/iot/tables/cpu", ""),
    ("DELETE", "/dbs/iot", ""),
    // Defaults of databases, and points.
    ("POST", "/query", "q=CREATE+DATABASE+plant+WITH+DURATION+36500d"),
    ("GET", "/query?q=SHOW+DATABASES", ""),
    ("PATCH", "/dbs/plant", r#"{"defaults":{"partitions":1,"split_size_mb":4096}}"#),
    ("GET", "/dbs/plant", ""),
    ("GET", "/dbs/none", ""),
    ("POST", "/write?db=plant", "pump,state=on state=1i,litres=10 1766200000000000007"),
    ("POST", "/write?db=plant", "pump,state=on bar=2.5 1766200000000000007"),
    ("POST", "/write?db=plant&precision=s", "pump,state=on litres=25 1766203600"),
    ("GET", "/dbs/plant/tables/pump", ""),
    ("GET", "/dbs/plant/tables/pump/rows?key=pump,state%3Don", ""),
    (
        "GET",
        "/dbs/plant/tables/pump/rows?key=pump,state%3Don&start=1766203200000&every=1h&increase=litres&lookback=1d",
        "",
    ),
    ("PATCH", "/dbs/plant", r#"{"defaults":{"partitions":null}}"#),
    ("GET", "/dbs/plant", ""),
    ("DELETE", "/dbs/plant/tables/pump", ""),
    ("DELETE", "/dbs/plant", ""),
    // Idempotency keys, the counts of a put, and formats.
    ("POST", "/tables", TEMPERATURES),
    ("POST", "/tables/temperatures/rows attic-1", r#"{"sensor":"attic","at":1768464000000,"n":1}"#),
    ("POST", "/tables/temperatures/rows attic-1", r#"{"sensor":"attic","at":1768464000000,"n":1}"#),
    ("POST", "/tables/temperatures/rows attic-1", r#"{"sensor":"attic","at":1768464000000,"n":2}"#),
    ("POST", "/tables/temperatures/rows", r#"{"at":"2026-01-15T09:00:00+01:00","n":"3"}"#),
    ("GET", "/tables/temperatures/rows?sensor=attic&numbers=text", ""),
    ("GET", "/tables/temperatures/rows?sensor=null&/limit=1", ""),
    ("DELETE", "/tables/temperatures/rows?sensor=attic&expired=true", ""),
    ("GET", "/tables/none/watch", ""),
    ("DELETE", "/tables/temperatures", ""),
    // The server itself.
    ("GET", "/nowhere", ""),
    ("GET", "/livez", ""),
    ("GET", "/readyz", ""),
];

/// Sends a request, and returns the status and body of the response. A word after the path is the request's idempotency
/// key.
pub async fn call(endpoint: &str, method: &str, path: &str, body: &str) -> Result<(u16, String)> {
    let (path, id) = path.split_once(' ').unwrap_or((path, ""));
    let mut request = Request::builder().method(method).uri(format!("http://{endpoint}{path}"));
    if !id.is_empty() {
        request = request.header("idempotency-key", id);
    }
    let client: Client<_, Full<Bytes>> = Client::builder(TokioExecutor::new()).build_http();
    let response = client.request(request.body(Full::from(body.to_owned()))?).await?;
    let (head, body) = response.into_parts();
    let body = body.collect().await?.to_bytes();
    Ok((head.status.as_u16(), String::from_utf8_lossy(&body).into_owned()))
}

/// Sends all calls, and returns them with their responses as a session.
pub async fn session(endpoint: &str) -> Result<String> {
    let mut session = String::new();
    for (method, path, body) in CALLS {
        let (status, response) = call(endpoint, method, path, body).await?;
        session += &format!("> {method} {path} {body}\n{status}\n{}\n", response.trim_end());
    }
    Ok(session)
}

/// Returns the fields of each server's `/health` response as a session.
pub async fn health(cluster: &Cluster) -> Result<String> {
    let mut session = String::new();
    for server in &cluster.servers {
        let (_, response) = call(&server.endpoint, "GET", "/health", "").await?;
        session += &format!("> GET /health of a {:?}\n{}\n", server.role, field_types(&response)?);
    }
    Ok(session)
}

/// Checks that every metric of the last release still exists, with the same type and labels. The cluster must have a backup
/// schedule.
pub async fn check_metrics(cluster: &Cluster, token: Option<String>) -> Result<()> {
    let security = Security::new(&Credentials { token, ..Credentials::default() });
    let security = security.map_err(anyhow::Error::msg)?;

    // Some metrics appear only after the server has run for a while.
    until_ok("the servers have every released metric", WAIT_TIMEOUT, async || {
        let mut present = BTreeSet::new();
        for server in &cluster.servers {
            let text = security.get(&server.endpoint, "/metrics").await;
            let role = if server.role == Role::Tablet { "tablet" } else { "nameserver" };
            present.extend(
                text.map_err(anyhow::Error::msg)?.lines().flat_map(|l| metric_facts(role, l)),
            );
        }
        let all = || present.iter().map(|fact| format!("{fact}\n")).collect();
        let released = golden::text("interface/metrics.txt", all);
        let missing: Vec<&str> = released.lines().filter(|fact| !present.contains(*fact)).collect();
        ensure!(missing.is_empty(), "these metrics are missing: {missing:#?}");
        Ok(())
    })
    .await
}

/// Extracts the name and type of a metric, or its label names, from one line of the Prometheus text format.
fn metric_facts(role: &str, line: &str) -> Vec<String> {
    if let Some(kind) = line.strip_prefix("# TYPE ") {
        return vec![format!("{role} {}", kind.replace(' ', ": "))];
    }
    let Some((name, labels)) = line.split_once('{').filter(|_| !line.starts_with('#')) else {
        return Vec::new();
    };
    let labels = labels.split_once('}').map_or("", |(labels, _)| labels);
    let names = labels.split("\",").filter_map(|label| label.split_once('='));
    names.map(|(label, _)| format!("{role} {name}{{{label}}}")).collect()
}

#[cfg(test)]
mod tests {
    use super::metric_facts;

    #[test]
    fn metric_types_and_labels_are_extracted() {
        assert_eq!(metric_facts("tablet", "# TYPE a_b counter"), ["tablet a_b: counter"]);
        assert_eq!(
            metric_facts("tablet", "a_b{x=\"1,2\",y=\"\"} 3"),
            ["tablet a_b{x}", "tablet a_b{y}"]
        );
        assert_eq!(metric_facts("tablet", "a_b 3"), [""; 0]);
        assert_eq!(metric_facts("tablet", "# HELP a_b {x=1}"), [""; 0]);
    }
}
