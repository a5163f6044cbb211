//! Tests that the timeline records and survives the failures of nameservers.

use std::net::TcpListener;

use stela_proto::nameserver::change_members_request::Change;
use stela_proto::nameserver::{ChangeMembersRequest, ShowTimelineReply, ShowTimelineRequest};

use crate::control::{Cluster, Nameserver};
use crate::nodes::until;

/// Waits for an event whose subject, text or reason contains each of the `phrases`, and returns the reply.
fn await_event(cluster: &Cluster, phrases: &[&str]) -> ShowTimelineReply {
    let admin = cluster.client.admin();
    let mut reply = ShowTimelineReply::default();
    until(&phrases.join(", "), || {
        reply = cluster
            .block_on(admin.show_timeline(&ShowTimelineRequest::default()))
            .unwrap_or_default();
        reply.events.iter().any(|event| {
            let line = format!("{} {} {}", event.subject, event.text, event.reason);
            phrases.iter().all(|phrase| line.contains(phrase))
        })
    });
    reply
}

#[test]
fn the_timeline_survives_a_failover_a_loss_of_quorum_and_a_restart() {
    let mut cluster = Cluster::start(3, 0);
    let admin = cluster.client.admin();
    until("the nameservers are recorded", || {
        cluster.block_on(admin.conf_get("nameserver_roster")).is_ok()
    });

    let leader = cluster.block_on(cluster.client.leader()).unwrap();
    let position =
        cluster.nameservers.iter().position(|nameserver| nameserver.endpoint == leader).unwrap();
    cluster.nameservers.remove(position).kill();
    let failover = ["became the leading nameserver", &leader, "stopped responding"];
    await_event(&cluster, &failover);
    await_event(&cluster, &[&leader, "nameserver went offline"]);

    cluster.nameservers.remove(0).kill();
    until("the survivor answers without a quorum", || {
        await_event(&cluster, &failover).note.contains("quorum")
    });

    cluster.nameservers.remove(0).kill();
    for config in &cluster.nodes.configs {
        until("the port is free", || TcpListener::bind(&config.endpoint).is_ok());
        cluster.nameservers.push(Nameserver::start(config));
    }
    await_event(&cluster, &[&leader, "nameserver is back online"]);
    await_event(&cluster, &["has a quorum again", "the duration of the outage is unknown"]);
    await_event(&cluster, &failover);

    let transfer = ChangeMembersRequest { change: Change::Lead.into(), ..Default::default() };
    until("the leader hands over", || {
        cluster.block_on(admin.change_members(transfer.clone())).is_ok()
    });
    await_event(&cluster, &["handed over because an operator requested it"]);
}
