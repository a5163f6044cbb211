#![allow(clippy::disallowed_methods)]
//! Compiles the protobuf files with a compiler written in Rust, so `protoc` is not needed.
use std::path::PathBuf;

use prost::Message;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = ["common", "nameserver", "heartbeat", "replication", "tablet", "raft", "standby"]
        .map(|f| format!("{f}.proto"));
    let set = protox::compile(files, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptor.bin"), set.encode_to_vec())?;

    let mut compact = set.clone();
    for file in &mut compact.file {
        file.source_code_info = None;
    }
    std::fs::write(out.join("compact_descriptor.bin"), compact.encode_to_vec())?;

    let has_transport = std::env::var_os("CARGO_FEATURE_TRANSPORT").is_some();
    // Default stubs let test services implement only some calls. Tests with real processes cover every call of the
    // servers. Session frames use hand-written types (`src/session.rs`).
    tonic_prost_build::configure()
        .build_client(has_transport)
        .build_server(has_transport)
        .generate_default_stubs(true)
        .bytes(".")
        // Box these large, rarely used fields, because every session call takes as much memory as its largest variant.
        .boxed(".stela.tablet.AggregateRequest.question")
        .boxed(".stela.tablet.PutRequest.merge")
        .boxed(".stela.tablet.ScanRequest.filter")
        .boxed(".stela.tablet.ScanColumnsRequest.projection")
        .boxed(".stela.tablet.TraverseRequest.filter")
        .boxed(".stela.tablet.ChangesRequest.filter")
        .extern_path(".stela.tablet.SessionFrame", "crate::session::SessionFrame")
        .extern_path(".stela.tablet.SessionAnswer", "crate::session::SessionAnswer")
        .compile_fds(set)?;
    Ok(())
}
