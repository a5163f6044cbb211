//! Replicates one database and the users between clusters that require authentication and TLS.

use std::path::Path;

use anyhow::{Result, ensure};
use stela_client::Client;
use stela_client::secure::{Credentials, Security};
use stela_common::fs;
use stela_proto::nameserver::change_replication_request::Change;
use stela_proto::nameserver::{AddStandby, ChangeUserRequest, JoinConsent};

use super::{TABLE, await_rows, put_once, small_setup};
use crate::cluster::{Cluster, stela};
use crate::site::WAIT_TIMEOUT;
use crate::wait::until_ok;
use crate::workload::{DB, await_supported_level, create_table};

const SECRET: &str = "the replication secret";

fn run_cert_command(dir: &Path, args: &[&str]) -> Result<()> {
    let output = stela()?.arg("cert").args(args).arg("--dir").arg(dir).output()?;
    ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

async fn connect(cluster: &Cluster, dir: &Path, token: &str) -> Result<Client> {
    let credentials = Credentials {
        tls_ca: Some(dir.join("ca.pem")),
        token: Some(token.into()),
        ..Credentials::default()
    };
    let security = Security::new(&credentials).map_err(anyhow::Error::msg)?;
    Ok(Client::connect_with(cluster.nameservers(), security).await?)
}

/// Starts a cluster that requires authentication and TLS, and has its own peer secret. Returns it with an admin's token.
async fn start(dir: &Path, name: &str, replication_secret: &str) -> Result<(Cluster, String)> {
    let [a, b]: [u8; 2] = rand::random();
    let mut cluster = Cluster::prepare(&small_setup(), [a.clamp(1, 254), b, 1])?;
    let host = cluster.nameservers().split(':').next().unwrap_or_default().to_owned();
    run_cert_command(dir, &["server", name, "--host", &host])?;
    fs::write(dir.join(format!("{name}.peers")), format!("the peer secret of {name}"))?;
    fs::write(dir.join(format!("{name}.replication")), replication_secret)?;

    let files = [
        ("tls_cert", ".pem"),
        ("tls_key", "-key.pem"),
        ("peer_secrets", ".peers"),
        ("replication_secrets", ".replication"),
    ];
    let flags = files.map(|(flag, suffix)| format!("--{flag}={}/{name}{suffix}", dir.display()));
    for server in &mut cluster.servers {
        server
            .extra
            .flags
            .extend(flags.iter().cloned().chain([format!("--tls_ca={}/ca.pem", dir.display())]));
    }

    cluster.launch_all().await?;
    let anonymous = cluster.client().await?;
    await_supported_level(&anonymous).await?;

    let roles = [("*".to_owned(), "admin".to_owned())].into();
    let admin = ChangeUserRequest {
        name: name.into(),
        create: true,
        roles,
        new_token: "drill".into(),
        ..Default::default()
    };
    let token = anonymous.admin().change_user(admin).await?.token;
    connect(&cluster, dir, &token).await?.admin().set_access(Some(true), Some(true)).await?;
    Ok((cluster, token))
}

pub(super) async fn run() -> Result<()> {
    let home = tempfile::tempdir()?;
    let dir = home.path();
    run_cert_command(dir, &["ca"])?;
    let (east, east_token) = start(dir, "east", SECRET).await?;
    let (west, west_token) = start(dir, "west", "another replication secret").await?;
    let primary = connect(&east, dir, &east_token).await?;
    let standby = connect(&west, dir, &west_token).await?;
    create_table(&primary, TABLE, 2, 1).await?;
    put_once(&primary, 1).await?;
    primary.create_db("private").await?;

    add_standby(&primary, &standby, &west, dir).await?;
    let replicated_admin =
        until_ok("the primary's user can log in to the standby", WAIT_TIMEOUT, async || {
            let client = connect(&west, dir, &east_token).await?;
            client.admin().show_db().await?;
            Ok(client)
        })
        .await?;
    put_once(&primary, 2).await?;
    await_rows(&replicated_admin, 2).await?;
    ensure!(standby.admin().show_db().await.is_err(), "the standby's own user still exists");

    // A database outside the scope is neither copied nor read-only.
    replicated_admin.create_db("private").await?;
    let panics = [east.panics(), west.panics()].concat();
    ensure!(panics.is_empty(), "{panics:?}");
    Ok(())
}

/// Adds `west` as a standby, after checking that this fails without the shared secret and without its consent.
async fn add_standby(primary: &Client, standby: &Client, west: &Cluster, dir: &Path) -> Result<()> {
    let add = Change::Add(AddStandby {
        alias: "west".into(),
        nameservers: vec![west.nameservers().into()],
        databases: vec![DB.into()],
        users: true,
        ..AddStandby::default()
    });
    let error = primary
        .admin()
        .change_replication(add.clone())
        .await
        .err()
        .map(|error| error.text)
        .unwrap_or_default();
    ensure!(
        error.contains("does not share a replication secret"),
        "a wrong secret causes '{error}'"
    );
    println!("{error}");

    // The standby's servers reload the file.
    fs::write(dir.join("west.replication"), SECRET)?;
    let lacks_consent = async || {
        let outcome = primary.admin().change_replication(add.clone()).await;
        ensure!(
            outcome.as_ref().is_err_and(|error| error.text.contains("has not consented")),
            "{outcome:?}"
        );
        Ok(())
    };
    until_ok("the secret alone is not enough", WAIT_TIMEOUT, lacks_consent).await?;

    // Only the consent for this primary and its users is valid.
    let id = u64::from_str_radix(&primary.cluster_id()[..16], 16)?;
    for (primary, users) in [(id ^ 1, true), (id, false), (id, true)] {
        lacks_consent().await?;
        standby.admin().change_replication(Change::Allow(JoinConsent { primary, users })).await?;
    }
    primary.admin().change_replication(add).await?;
    Ok(())
}
