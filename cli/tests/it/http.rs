//! Tests of HTTP and JSON on the gRPC ports: requests from tools, invalid requests, and bytes that are neither HTTP nor
//! gRPC.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::process::{PROCESS_TIMEOUT, address, run, spawn};
use crate::servers::{as_strs, nameserver, tablet};

/// Sends bytes and reads until the server closes the connection. Returns an empty string if there was no response.
fn send_raw(endpoint: &str, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(endpoint).unwrap();
    stream.set_read_timeout(Some(PROCESS_TIMEOUT)).unwrap();
    // The server may respond and close the connection before it has received everything.
    let _ = stream.write_all(bytes);
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8_lossy(&answer).into_owned()
}

/// Sends bytes and returns the start of the response's status line. The connection is not closed first, as if more data
/// could follow.
fn status_line_prefix(endpoint: &str, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(endpoint).unwrap();
    stream.set_read_timeout(Some(PROCESS_TIMEOUT)).unwrap();
    let _ = stream.write_all(bytes);
    let mut answer = [0; 13];
    stream.read_exact(&mut answer).unwrap();
    String::from_utf8_lossy(&answer).into_owned()
}

/// Sends a request, and returns the status and the JSON body of the response.
fn send_json(endpoint: &str, method: &str, path: &str, body: &str) -> (u16, serde_json::Value) {
    let length = body.len();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: {endpoint}\r\nContent-type: application/json\r\n\
         Authorization: foo\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    let answer = send_raw(endpoint, request.as_bytes());
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{answer:?}"));
    assert!(head.to_ascii_lowercase().contains("content-type: application/json"), "{head}");
    let status = head.split(' ').nth(1).and_then(|s| s.parse().ok()).unwrap();
    (status, serde_json::from_str(body).unwrap_or_else(|e| panic!("{e}: {body}")))
}

#[test]
fn grpc_ports_accept_json_requests() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let mut ns = spawn(&as_strs(&nameserver(&ip, root.path())));
    ns.line();
    let mut tab = spawn(&as_strs(&tablet(&ip, root.path())));
    tab.line();

    let (at_ns, at_tablet) = (format!("{ip}:6527"), format!("{ip}:9527"));
    let list = format!("--zk_cluster={at_ns}");
    let command = |cmd: &str| {
        let cmd = format!("--cmd={cmd}");
        run(&["--role=ns_client", &list, "--interactive=false", "--database=d", &cmd]).out
    };
    command("createdb d");
    assert!(command("create t 0 2 1").ends_with("Create table ok\n"));

    let show = |body: &str| send_json(&at_ns, "POST", "/NameServer/ShowTable", body);
    let (status, shown) = show(r#"{"db": "d", "name": "t"}"#);
    assert_eq!((status, &shown["code"], &shown["msg"]), (200, &0.into(), &"ok".into()), "{shown}");
    let table = &shown["table_info"][0];
    assert_eq!((&table["name"], &table["db"]), (&"t".into(), &"d".into()));
    let replica = &table["table_partition"][1]["partition_meta"][0];
    assert_eq!(replica["endpoint"], *at_tablet);
    assert!(replica["is_leader"] == true && replica["is_alive"] == true, "{shown}");
    assert!(replica["offset"].is_u64());

    let (_, none) = show(r#"{"db": "d", "name": "no", "unknown": {"key": []}}"#);
    assert_eq!(none["table_info"].as_array().map(Vec::len), Some(0), "{none}");

    let load = |body: &str| send_json(&at_tablet, "POST", "/TabletServer/LoadTable", body);
    let meta = |name: &str, pid: u32| {
        let tid = &table["tid"];
        format!(
            r#"{{"table_meta": {{"name": "{name}", "tid": {tid}, "pid": {pid}, "ttl": 0, "seg_cnt": 8, "storage_mode": "kMemory"}}}}"#
        )
    };

    // The tablet learns of a new table shortly after the client that created it.
    let deadline = Instant::now() + PROCESS_TIMEOUT;
    let (status, loaded) = loop {
        let (status, loaded) = load(&meta("t", 1));
        if loaded["code"] != 138 || Instant::now() > deadline {
            break (status, loaded);
        }
    };
    assert_eq!((status, loaded), (200, serde_json::json!({"code": 0, "msg": "ok"})));

    let (status, refused) = load(&meta("other", 1));
    assert!(status == 200 && refused["code"] == 307, "{refused}");
    let (status, refused) = load(&meta("t", 9));
    assert!(status == 200 && refused["code"] == 138, "{refused}");

    for (endpoint, path, role) in [
        (&at_ns, "/NameServer/ShowTable", "nameserver"),
        (&at_tablet, "/TabletServer/LoadTable", "tablet"),
    ] {
        let (status, health) = send_json(endpoint, "GET", "/health", "");
        assert_eq!((status, &health["status"], &health["role"]), (200, &"ok".into(), &role.into()));

        for bad in ["", "{", "[]", "{\"db\": 1, \"table_meta\": 1}", &"[".repeat(10_000)] {
            let (status, error) = send_json(endpoint, "POST", path, bad);
            let is_explained = error["msg"].as_str().is_some_and(|m| m.contains("not as expected"));
            assert!(status == 400 && error["code"] == 180 && is_explained, "{bad:.40}: {error}");
        }

        assert_eq!(send_json(endpoint, "GET", path, "").0, 405);
        assert_eq!(send_json(endpoint, "POST", "/health", "{}").0, 405);
        assert_eq!(send_json(endpoint, "POST", "/NameServer", "{}").0, 404);
        assert_eq!(send_json(endpoint, "GET", "/../%00%ff", "").0, 404);

        // A body above 1 MiB is rejected, whether its length is announced or it arrives in chunks.
        let long = format!("POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: 1048577\r\n\r\n");
        assert_eq!(status_line_prefix(endpoint, long.as_bytes()), "HTTP/1.1 413 ");
        let chunks =
            format!("POST {path} HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n");
        let chunks = chunks + &format!("10000\r\n{}\r\n", "x".repeat(0x10000)).repeat(17);
        assert_eq!(status_line_prefix(endpoint, chunks.as_bytes()), "HTTP/1.1 413 ");

        for junk in [
            &b"\x16\x03\x01\x02\x00\x01"[..],
            b"GET",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nxxxx",
            b"\0",
        ] {
            // Close the connection without waiting for a response.
            drop(TcpStream::connect(endpoint).unwrap().write_all(junk));
        }

        // Send two requests on one connection.
        let one = "GET /health HTTP/1.1\r\nHost: x\r\n";
        let two = format!("{one}\r\n{one}Connection: close\r\n\r\n");
        assert_eq!(send_raw(endpoint, two.as_bytes()).matches("\"status\":\"ok\"").count(), 2);
    }

    // gRPC still works on the same port, including its error for an unknown service.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let unknown = runtime.block_on(async {
        use stela_proto::nameserver::{ClusterRequest, nameserver_client::NameserverClient};
        let mut client = NameserverClient::connect(format!("http://{at_tablet}")).await.unwrap();
        client.cluster(ClusterRequest {}).await.unwrap_err()
    });
    assert_eq!(unknown.code(), tonic::Code::Unimplemented);
    assert!(command("showtable t").contains(&at_tablet));

    for (server, name) in [(tab, "tablet"), (ns, "nameserver")] {
        let (status, err) = server.stop();
        assert!(status == 0 && !err.contains("panicked"), "{name}: {status} {err}");
    }
}

#[test]
fn sql_client_runs_a_single_statement() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let mut ns = spawn(&as_strs(&nameserver(&ip, root.path())));
    ns.line();
    let mut tab = spawn(&as_strs(&tablet(&ip, root.path())));
    tab.line();

    let list = format!("--zk_cluster={ip}:6527");
    let ask = |role: &str, cmd: &str, extra_args: &[&str]| {
        let (role, cmd) = (format!("--role={role}"), format!("--cmd={cmd}"));
        let args = [&list, "--zk_root_path=/openmldb", role.as_str(), "--interactive=false", &cmd];
        run(&[&args[..], extra_args].concat())
    };
    ask("ns_client", "createdb d", &[]);
    ask("ns_client", "create t 0 2 1", &["--database=d"]);

    // A partition that is not served yet shows a warning in the last column.
    let deadline = Instant::now() + Duration::from_secs(30);
    let shown = loop {
        let shown = ask("sql_client", "show table status like '%';", &[]);
        assert_eq!((shown.status, shown.err.as_str()), (0, ""), "{shown:?}");
        if !shown.out.contains("nobody_serves") {
            break shown;
        }
        assert!(Instant::now() < deadline, "{shown:?}");
    };

    let lines: Vec<&str> = shown.out.lines().collect();
    assert!(lines[0].starts_with(" ----------") && lines[1].trim_start().starts_with("Table_id"));
    let cells: Vec<&str> = lines[3].split_whitespace().collect();
    assert_eq!(cells[1..4], ["t", "d", "memory"]);
    assert_eq!(cells[7..], ["2", "0", "1", "NULL", "NULL", "NULL"]);
    assert_eq!(lines[5..], ["", "1 rows in set"]);

    let none = ask("sql_client", "SHOW TABLE STATUS LIKE 'e_';", &[]).out;
    assert!(none.ends_with("\n0 rows in set\n"), "{none}");

    let other = ask("sql_client", "update t set a = 1;", &[]);
    assert!(other.status == 0 && other.out.contains("--role=ns_client"), "{other:?}");
    assert_eq!(other.out.lines().count(), 1);
    assert_eq!(ask("sql_client", "truncate table t", &["--strict-exit"]).status, 1);
}

#[test]
fn a_client_that_sends_its_whole_body_first_gets_the_early_response() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let mut server = spawn(&as_strs(&nameserver(&ip, root.path())));
    server.line();
    let body = " ".repeat(24 << 20);
    for (path, status) in
        [("/dbs", 413), ("/NameServer/ShowTable", 413), ("/tables/missing/rows", 404)]
    {
        // Sending panics if the server resets the connection.
        let request =
            crate::settings::http::Request::send(&format!("{ip}:6527"), "POST", path, &body);
        assert_eq!(request.json().0, status, "{path}");
    }
}

#[test]
fn unknown_parameter_lists_all_valid_ones() {
    let cluster = crate::settings::cluster::Cluster::start(1);
    cluster.http("POST", "/tables", r#"{"name":"t"}"#);
    let message = |path: &str| {
        let (status, error) = cluster.try_http("GET", path, "");
        assert_eq!((status, error["code"].as_u64()), (400, Some(307)), "{error}");
        error["msg"].as_str().unwrap().to_owned()
    };
    let rows = message("/tables/t/rows?town=rome");
    // Released versions printed only this part.
    let released = "no parameter 'town': there are key, index, from, to, limit, page, newest";
    assert!(rows.starts_with(released), "{rows}");
    let listed: Vec<&str> = rows.split([' ', ',', ';']).collect();
    for name in ["start", "end", "numbers", "oldest_first", "where", "every", "by", "avg", "p95"] {
        assert!(listed.contains(&name), "{name}: {rows}");
    }
    assert_eq!(
        message("/tables/t/count?town=rome"),
        "no parameter 'town': there are key, index, from, to, start, end, where"
    );
}
