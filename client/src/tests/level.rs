//! Tests requests to a nameserver at format level 3, which knows neither zones nor quotas.

use stela_types::put_rows::{PACKED_ROWS_LEVEL, unpack};

use super::*;

#[tokio::test]
async fn methods_that_an_old_nameserver_lacks_fail_with_level_too_low() {
    let server = Nameserver::start(Metadata::default());
    let admin = Client::connect(server.endpoint.as_str()).await.unwrap().admin();
    for error in [
        admin.show_placement().await.unwrap_err(),
        admin.plan_job("scaleout", &[]).await.unwrap_err(),
        admin.set_quota("db", Some(1), None).await.unwrap_err(),
        admin.split_table("db", "t", 2).await.unwrap_err(),
        admin.show_quotas().await.unwrap_err(),
    ] {
        assert_eq!(error.code, Code::LevelTooLow, "{error}");
        assert!(error.text.contains("upgrade all servers"), "{error}");
    }
}

/// The scripted nameserver implements neither request, so one that is sent fails with [`Code::Malformed`].
#[tokio::test]
async fn zone_options_are_not_sent_to_a_nameserver_that_would_ignore_them() {
    let (client, table, _nameserver) = client(table_row(&[""], &[]), TEST_TIMEOUT).await;
    let new = || NewTable::new("u").replicas(2);
    let create = async |table| client.create_table(table).await.unwrap_err().code;
    let alter = async |name, value| table.set_options(&[(name, value)]).await.unwrap_err().code;
    let codes = tokio::join!(
        create(new().min_insync_zones(2)),
        create(new().leader_zone("west")),
        alter("min_insync_zones", "2"),
        alter("leader_zone", "west"),
    );
    assert_eq!(<[Code; 4]>::from(codes), [Code::LevelTooLow; 4]);
    assert_eq!(create(new().min_insync_zones(1)).await, Code::Malformed);
    assert_eq!(alter("min_insync", "1").await, Code::Malformed);
    assert_eq!(alter("replace", "time").await, Code::InvalidParameter);
}

#[tokio::test]
async fn every_option_above_the_level_of_the_cluster_is_rejected_by_name() {
    let (client, _table, _nameserver) = client(table_row(&[""], &[]), TEST_TIMEOUT).await;
    for option in crate::TableOption::ALL.iter().filter(|option| option.level.0 > 3) {
        let table = NewTable::new("u").replicas(3).option(option.name, option.example);
        let error = client.create_table(table).await.unwrap_err();
        assert_eq!(error.code, Code::LevelTooLow, "{error}");
        assert!(error.text.contains(option.name), "{error}");
    }
}

#[tokio::test]
async fn small_rows_are_packed_only_for_a_cluster_that_reads_them() {
    let tablet = Tablet::start(steps(vec![stored(1), stored(2), reject(Code::NotServing, "", 1)]));
    let endpoints = [tablet.endpoint.as_str()];
    let (client, table, _nameserver) =
        client(table_row(&endpoints, &endpoints), TEST_TIMEOUT).await;
    let small_rows = || vec![table.plain("a", "v", 1), table.plain("b", "w", 2)];
    let sent = |position: usize| match tablet.calls.lock()[position].kind.clone() {
        Some(pb::call::Kind::Put(put)) => put,
        other => panic!("{other:?} is not a put"),
    };

    client.put(&table, small_rows()).await.unwrap();
    let messages = sent(0).rows;
    assert_eq!((messages.len(), sent(0).packed_rows.len()), (2, 0));

    table.routes.record_level(PACKED_ROWS_LEVEL);
    client.put(&table, vec![table.plain("a", vec![0_u8; 1 << 16], 1)]).await.unwrap();
    assert_eq!((sent(1).rows.len(), sent(1).packed_rows.len()), (1, 0));

    // The client learns of a lower level between two attempts.
    let mut put = Box::pin(client.put(&table, small_rows()));
    assert!(futures::poll!(&mut put).is_pending());
    table.refresh().await.unwrap();
    put.await.unwrap();
    assert!(sent(2).rows.is_empty());
    assert_eq!(unpack(&sent(2).packed_rows), messages);
    assert_eq!((sent(3).rows, sent(3).packed_rows.len()), (messages, 0));
}
