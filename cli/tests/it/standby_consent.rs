//! A standby that requires a login joins only a primary to which one of its admins has entrusted it.

use crate::deployment::{Deployment, LOGIN, NAMESERVER_PORT, PEER, SECURED, TABLET_PORT};
use crate::process::{Outcome, Server};
use crate::settings::cluster::wait_until;

fn start(flags: &str) -> (Deployment, Server) {
    let cluster = Deployment::new(1);
    cluster.write("shared", "canary-of-both-clusters\n");
    let nameserver = cluster.nameserver(0, &format!("{flags} --replication_secrets=shared"));
    cluster.wait_for_login(LOGIN);
    (cluster, nameserver)
}

fn add_with_users(primary: &Deployment, standby: &Deployment, flags: &str) -> Outcome {
    primary.run(
        &format!("replication add west --users --standby={}:{NAMESERVER_PORT} {flags}", standby.ip),
        "",
    )
}

fn add_user(cluster: &Deployment, name: &str, role: &str) {
    let added = cluster.run(&format!("user add {name} --role={role} {LOGIN}"), "a-long-password");
    assert_eq!(added.status, 0, "{added:?}");
}

#[test]
fn a_caller_whom_the_primary_denies_leaves_no_consent_behind() {
    let (east, _east_nameserver) = start(SECURED);
    let (west, _west_nameserver) = start(SECURED);
    add_user(&east, "eve", "admin");
    add_user(&east, "ann", "operator");
    add_user(&west, "ann", "admin");

    let denied = add_with_users(&east, &west, "--user=ann --password=a-long-password");
    assert!(denied.status == 1 && denied.err.contains("needs the role admin"), "{denied:?}");

    let stranger = add_with_users(&east, &west, "--user=eve --password=a-long-password");
    assert!(stranger.status == 1 && stranger.err.contains("has not consented"), "{stranger:?}");

    let admin_of_both = add_with_users(&east, &west, LOGIN);
    assert_eq!(admin_of_both.status, 0, "{admin_of_both:?}");
}

#[test]
fn a_secured_standby_takes_no_users_from_an_open_primary() {
    let (east, _east_nameserver) = start(PEER);
    let (west, _west_nameserver) = start(SECURED);

    let refused = add_with_users(&east, &west, LOGIN);
    assert!(refused.status == 1 && refused.err.contains("stela access on"), "{refused:?}");
}

#[test]
fn a_rejected_addition_withdraws_the_consent_that_it_gave() {
    let (east, _east_nameserver) = start(SECURED);
    let (west, _west_nameserver) = start(SECURED);
    add_user(&east, "eve", "admin");
    let mut tablet = west.start("tablet", TABLET_PORT, PEER);
    tablet.wait_for_line("ready");
    wait_until("the standby has a table", || {
        west.run(&format!("table create t --partitions=1 {LOGIN}"), "").status == 0
    });

    let rejected = add_with_users(&east, &west, LOGIN);
    assert!(rejected.status == 1 && rejected.err.contains("would be overwritten"), "{rejected:?}");

    let stranger =
        add_with_users(&east, &west, "--databases=other --user=eve --password=a-long-password");
    assert!(stranger.status == 1 && stranger.err.contains("has not consented"), "{stranger:?}");
}
