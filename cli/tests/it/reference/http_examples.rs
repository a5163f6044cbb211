//! The examples of `http.md`. They run on a real cluster, so the page shows real responses.

use stela_common::guard::Route;

use super::markdown::code_block;
use crate::settings::cluster::Cluster;
use crate::settings::http::Request;

/// The address in the printed commands.
const ADDRESS: &str = "127.0.0.1:6527";

/// The response that the introduction of the page shows once.
const PLAIN_SUCCESS: &str = r#"{"code":0,"msg":"ok"}"#;

const NEW_TABLE: &str = r#"{
  "name": "readings",
  "columns": [
    {"name": "sensor", "type": "string"},
    {"name": "at", "type": "timestamp"},
    {"name": "celsius", "type": "double"}
  ],
  "indexes": [{"columns": ["sensor"], "time": "at"}]
}"#;

const COMPARE_AND_PUT: &str = r#"{
  "expected": {"sensor": "roof", "at": 1766200060000, "celsius": 22.5},
  "row": {"sensor": "roof", "at": 1766200120000, "celsius": 23.5}
}"#;

const FEATURES: &str = r#"{
  "definition": {"table": "readings", "windows": [{"name": "last2", "rows": 2, "aggregates": ["avg(celsius)"]}]},
  "entities": [{"sensor": "roof"}]
}"#;

/// The route, the query string and the body of each example, in the order in which they run.
const EXAMPLES: &[(Route, &str, &str)] = &[
    (Route::CreateDatabase, "", r#"{"name": "plant"}"#),
    (Route::ListDatabases, "", ""),
    (Route::Refresh, "", ""),
    (Route::CreateTable, "", NEW_TABLE),
    (Route::ListTables, "", ""),
    (Route::ShowTable, "", ""),
    (Route::PutOpenmldbRows, "", r#"{"value": [["roof", 1766200000000, 21.5]]}"#),
    (Route::WriteRows, "", r#"{"sensor": "roof", "at": 1766200060000, "celsius": 22.5}"#),
    (Route::CompareAndPut, "", COMPARE_AND_PUT),
    (Route::ReadRows, "?sensor=roof&start=1766200120000", ""),
    (Route::ReadRows, "?sensor=roof&every=1h&avg=celsius", ""),
    (Route::CountRows, "?sensor=roof", ""),
    (Route::WatchRows, "?sensor=roof", ""),
    (Route::ComputeFeatures, "", FEATURES),
    (Route::InfluxQuery, "?q=CREATE+DATABASE+plant", ""),
    (Route::InfluxReadQuery, "?q=SHOW+DATABASES", ""),
    (Route::InfluxWrite, "?db=plant&precision=s", "readings,sensor=hall celsius=19.5 1766200000"),
    (Route::InfluxWriteV2, "?bucket=plant", "readings,sensor=hall celsius=20"),
    (Route::InfluxPing, "", ""),
    (Route::DeleteRows, "?sensor=roof&end=1766200060000", ""),
    (Route::AlterTable, "", r#"{"add_columns": [{"name": "room", "type": "string"}]}"#),
    (Route::ToolShowTable, "", r#"{"db": "plant", "name": "readings"}"#),
    (Route::DropTable, "", ""),
    (Route::AlterDatabase, "", r#"{"defaults": {"ttl_minutes": 43200, "partitions": 2}}"#),
    (Route::ShowDatabase, "", ""),
    (Route::DropDatabase, "", ""),
    (Route::OpenApi, "", ""),
    (Route::Health, "", ""),
    (Route::Liveness, "", ""),
    (Route::Readiness, "", ""),
    (Route::Metrics, "", ""),
    (Route::GetLogFilter, "", ""),
    (Route::PutLogFilter, "", "info,stela_meta=debug"),
];

/// The routes whose response is omitted, because it is long or differs between runs.
const RESPONSE_OMITTED: [Route; 8] = [
    Route::ListTables,
    Route::ShowTable,
    Route::OpenApi,
    Route::Health,
    Route::Metrics,
    Route::GetLogFilter,
    Route::PutLogFilter,
    Route::ToolShowTable,
];

fn curl_command(route: Route, path: &str, body: &str) -> String {
    let method = route.method();
    let options = match method.as_str() {
        _ if route == Route::WatchRows => "-N ".to_owned(),
        "GET" => String::new(),
        method => format!("-X {method} "),
    };
    let data = match body {
        "" => String::new(),
        _ if body.contains('\n') => format!(" -d '{body}'"),
        _ => format!(" \\\n  -d '{body}'"),
    };
    format!("curl {options}'{ADDRESS}{path}'{data}")
}

/// Runs the examples, and returns each as Markdown.
pub fn run_examples() -> Vec<(Route, String)> {
    let cluster = Cluster::start(1);
    let mut examples = Vec::new();
    for &(route, query, body) in EXAMPLES {
        let path = route.path().replace("{db}", "plant").replace("{table}", "readings") + query;
        let mut text = code_block("sh", &curl_command(route, &path, body));
        // A watch never ends.
        if route != Route::WatchRows {
            let endpoint = cluster.nameserver_endpoint();
            let response =
                Request::send(&endpoint, route.method().as_str(), &path, body).expect_ok();
            let has_content = !["", PLAIN_SUCCESS].contains(&response.trim_end());
            if has_content && !RESPONSE_OMITTED.contains(&route) {
                let language = if response.starts_with('{') { "json" } else { "text" };
                text += &code_block(language, &response);
            }
        }
        examples.push((route, text));
    }
    examples
}
