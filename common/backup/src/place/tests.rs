//! Tests of directory locations, and of buckets with the quirks of real stores.

use std::io::Write as _;
use std::time::Instant;

use rand::Rng as _;

use super::mock::{Mock, Rules};
use super::*;
use crate::manifest::tests::backup;
use crate::piece::Writer;
use crate::{begun, keep, probe, start};

const NAME: &str = "20261220T060000Z-aaaa";

#[tokio::test]
async fn the_group_of_a_place_shares_everything_but_metadata() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_mode(dir.path(), 0o770);
    let place = Place::open(dir.path().to_str().unwrap(), Settings::default()).unwrap();
    for (name, wanted) in [("a/x", 0o660), ("a/metadata", 0o600), ("a/access", 0o600), ("a", 0o770)]
    {
        if name != "a" {
            place.write(name, "one").await.unwrap();
        }
        assert_eq!(fs::mode(dir.path().join(name)).unwrap() & 0o777, wanted, "{name}");
    }
}

/// Checks the file operations that directories and buckets have in common.
async fn keeps_files(place: &Place) {
    assert!(matches!(place.read("a/x").await, Err(Error::Missing(_))));
    place.write("a/x", "one").await.unwrap();
    place.write("a/x", "two").await.unwrap();
    place.write("b/y", "").await.unwrap();
    assert_eq!(place.read("a/x").await.unwrap(), "two");
    assert_eq!(place.range("a/x", 1..3).await.unwrap(), "wo");
    assert_eq!(place.length("a/x").await.unwrap(), 3);
    assert_eq!(place.folders().await.unwrap(), ["a", "b"]);
    let files = place.files("a").await.unwrap();
    assert_eq!(files.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), ["a/x"]);
    place.delete("a/x").await.unwrap();
    place.delete("a/x").await.unwrap();
    assert!(matches!(place.read("a/x").await, Err(Error::Missing(_))));
}

#[tokio::test]
async fn files_of_a_directory_and_of_a_bucket() {
    let dir = tempfile::tempdir().unwrap();
    let directory = Place::open(dir.path().to_str().unwrap(), Settings::default()).unwrap();
    keeps_files(&directory).await;
    let bucket = Mock::start().await.place();
    keeps_files(&bucket).await;
    assert!(bucket.is_elsewhere());
}

#[tokio::test]
async fn a_store_lists_some_names_at_a_time() {
    let place = Mock::start().await.place();
    for n in 0..2300 {
        place.write(&format!("20261220T060000Z-{n:04x}/token"), "{").await.unwrap();
    }
    assert_eq!(place.folders().await.unwrap().len(), 2300);
}

#[tokio::test]
async fn a_large_file_goes_in_equal_parts_while_the_store_is_busy_now_and_then() {
    let store = Mock::start().await;
    let place = store.place();
    let mut file = Writer::create(&place, format!("{NAME}/1_0.log.zst"), 0).await.unwrap();
    for n in 0..34u8 {
        if n == 20 {
            store.is_busy_for(Duration::from_secs(3));
        }
        let mut random = vec![0; 1 << 20];
        rand::rng().fill_bytes(&mut random);
        file.write(move |to| to.write_all(&random)).await.unwrap();
    }
    let piece = file.finish().await.unwrap();
    assert_eq!(place.length(&piece.path).await.unwrap(), piece.bytes);
    let parts = store.parts();
    assert_eq!((parts.len(), parts[0], parts[1]), (3, 16 << 20, 16 << 20));

    store.is_busy_for(Duration::from_secs(2));
    let read = crate::piece::read(&place, &piece, |from| std::io::copy(from, &mut std::io::sink()));
    assert_eq!(read.await.unwrap(), 34 << 20);
}

#[tokio::test]
async fn a_store_says_at_once_why_it_refuses() {
    let store = Mock::start().await;
    let place = store.place();
    for (status, code) in
        [(403, "RequestTimeTooSkewed"), (403, "QuotaExceeded"), (400, "ExpiredToken")]
    {
        store.behaves(Rules { refuses: Some((status, code)), ..Rules::default() });
        let begun = Instant::now();
        let upload = Writer::create(&place, format!("{NAME}/x.zst"), 0).await.map(drop);
        for refused in [place.folders().await.map(drop), place.write("a/x", "").await, upload] {
            let refused = refused.unwrap_err().to_string();
            assert!(refused.contains(&format!("{code}: The text of {code}.")), "{refused}");
        }
        assert!(begun.elapsed() < Duration::from_secs(5));
    }
}

#[tokio::test]
async fn a_store_that_keeps_everything_takes_backups_and_refuses_only_to_delete_them() {
    let store = Mock::start().await;
    store.behaves(Rules { keeps: true, ..Rules::default() });
    let place = store.place();
    let (first, _) = start::begin(&place, &[], "c", "").await.unwrap();
    // The lease belongs to a process on another machine. Its age is measured by the store's clock, which is fixed in
    // the past.
    let elsewhere = begun::Begun {
        by: begun::ProcessId { machine: "elsewhere".into(), pid: 1 },
        ..first.clone()
    };
    elsewhere.write(&place).await.unwrap();
    let all = keep::list(&place).await.unwrap();
    let refused = start::begin(&place, &all, "c", "").await.unwrap_err().to_string();
    assert!(refused.contains("is being made"), "its date is that of the store: {refused}");
    backup(&first.name, &[]).write(&place).await.unwrap();
    let refused = keep::delete(&place, &[first.name]).await.unwrap_err().to_string();
    assert!(refused.contains("AccessDenied"), "{refused}");
}

#[tokio::test]
async fn a_wrong_address_is_told_soon() {
    // Nothing listens on this port once the listener is dropped.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let begun = Instant::now();
    let refused = Mock::at(&address).place().folders().await.unwrap_err();
    assert!(matches!(refused, Error::Away(_)), "{refused}");
    assert!(refused.to_string().contains("Connection refused"), "{refused}");
    assert!(begun.elapsed() < AT_FIRST * 2);
}

#[test]
fn what_is_no_place_is_refused_with_the_reason() {
    let open = |url: &str| Place::open(url, Settings::default()).unwrap_err().to_string();
    assert!(open("/no/such/directory").contains("is not a directory here"));
    assert!(open("backups").contains("absolute path"));
    assert!(open("ftp://host/x").contains("cannot be used"));
    assert!(!open("s3://key:secret@bucket/x").contains("secret"));
}

#[tokio::test]
async fn a_deletion_shows_whether_the_bucket_keeps_versions() {
    let store = Mock::start().await;
    for object_lock in [false, true] {
        store.behaves(Rules { object_lock, ..Rules::default() });
        let place = store.place();
        place.delete("a/x").await.unwrap();
        assert_eq!(place.keeps_versions(), object_lock);
    }
}

#[tokio::test]
async fn a_bucket_with_object_lock_gets_checksums_from_the_command_and_the_tablets() {
    let store = Mock::start().await;
    let (plain, ..) = probe::begin(&store.place(), &[], "c", "").await.unwrap();
    assert_eq!(plain.settings(), store.place().settings());

    store.behaves(Rules { object_lock: true, ..Rules::default() });
    let (locked, ..) = probe::begin(&store.place(), &[], "c", "").await.unwrap();
    let at_tablet = Place::open(locked.url(), locked.settings().for_servers()).unwrap();
    let mut file = Writer::create(&at_tablet, format!("{NAME}/1_0.log.zst"), 0).await.unwrap();
    file.write(|to| to.write_all(b"rows")).await.unwrap();
    file.finish().await.unwrap();
}

#[tokio::test]
async fn a_store_must_serve_ranges() {
    let store = Mock::start().await;
    let (place, begun, _) = probe::begin(&store.place(), &[], "c", "").await.unwrap();
    store.behaves(Rules { ranges_with_200: true, ..Rules::default() });
    probe::check_ranges(&place, &begun).await.unwrap();
    store.behaves(Rules { ignores_ranges: true, ..Rules::default() });
    let error = probe::check_ranges(&place, &begun).await.unwrap_err().to_string();
    assert!(error.contains("does not serve range requests"), "{error}");
}

#[tokio::test]
async fn reading_back_finds_a_file_that_the_store_has_altered() {
    let place = Mock::start().await.place();
    let mut file = Writer::create(&place, format!("{NAME}/1_0.log.zst"), 0).await.unwrap();
    file.write(|to| to.write_all(b"rows")).await.unwrap();
    let piece = file.finish().await.unwrap();
    let mut made = backup(NAME, &[&piece.path]);
    made.tables[0].partitions[0].pieces = vec![piece.clone()];
    probe::read_back(&place, &made).await.unwrap();
    place.write(&piece.path, vec![0; piece.bytes as usize]).await.unwrap();
    assert!(probe::read_back(&place, &made).await.is_err());
}
