//! Tests of directory locations, and of buckets with the quirks of real stores.

use std::io::Write as _;
use std::time::Instant;

use rand::Rng as _;

use super::mock::{Mock, StoreBehavior};
use super::*;
use crate::chunk::ChunkWriter;
use crate::manifest::tests::backup;
use crate::{catalog, lease, probe, start};

const NAME: &str = "20261220T060000Z-aaaa";

#[tokio::test]
async fn group_can_access_everything_but_metadata() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_mode(dir.path(), 0o770);
    let location = BackupLocation::open(dir.path().to_str().unwrap(), Settings::default()).unwrap();
    for (name, wanted) in [("a/x", 0o660), ("a/metadata", 0o600), ("a/access", 0o600), ("a", 0o770)]
    {
        if name != "a" {
            location.write(name, "one").await.unwrap();
        }
        assert_eq!(fs::mode(dir.path().join(name)).unwrap() & 0o777, wanted, "{name}");
    }
}

/// Checks the file operations that directories and buckets have in common.
async fn check_file_operations(location: &BackupLocation) {
    assert!(matches!(location.read("a/x").await, Err(Error::Missing(_))));

    location.write("a/x", "one").await.unwrap();
    location.write("a/x", "two").await.unwrap();
    location.write("b/y", "").await.unwrap();
    assert_eq!(location.read("a/x").await.unwrap(), "two");
    assert_eq!(location.read_range("a/x", 1..3).await.unwrap(), "wo");
    assert_eq!(location.length("a/x").await.unwrap(), 3);

    assert_eq!(location.folders().await.unwrap(), ["a", "b"]);
    let files = location.files("a").await.unwrap();
    assert_eq!(files.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), ["a/x"]);

    // Deletion is idempotent.
    location.delete("a/x").await.unwrap();
    location.delete("a/x").await.unwrap();
    assert!(matches!(location.read("a/x").await, Err(Error::Missing(_))));
}

#[tokio::test]
async fn files_of_a_directory_and_of_a_bucket() {
    let dir = tempfile::tempdir().unwrap();
    let directory =
        BackupLocation::open(dir.path().to_str().unwrap(), Settings::default()).unwrap();
    check_file_operations(&directory).await;
    let bucket = Mock::start().await.place();
    check_file_operations(&bucket).await;
    assert!(bucket.is_remote());
}

#[tokio::test]
async fn listing_follows_pagination() {
    let location = Mock::start().await.place();
    for n in 0..2300 {
        location.write(&format!("20261220T060000Z-{n:04x}/token"), "{").await.unwrap();
    }
    assert_eq!(location.folders().await.unwrap().len(), 2300);
}

#[tokio::test]
async fn multipart_upload_uses_equal_parts_and_retries_a_busy_store() {
    let store = Mock::start().await;
    let location = store.place();
    let mut file = ChunkWriter::create(&location, format!("{NAME}/1_0.log.zst"), 0).await.unwrap();
    for n in 0..34u8 {
        if n == 20 {
            store.set_busy_for(Duration::from_secs(3));
        }
        let mut random = vec![0; 1 << 20];
        rand::rng().fill_bytes(&mut random);
        file.write(move |to| to.write_all(&random)).await.unwrap();
    }
    let chunk = file.finish().await.unwrap();
    assert_eq!(location.length(&chunk.path).await.unwrap(), chunk.bytes);
    let parts = store.parts();
    assert_eq!((parts.len(), parts[0], parts[1]), (3, 16 << 20, 16 << 20));

    store.set_busy_for(Duration::from_secs(2));
    let read =
        crate::chunk::read(&location, &chunk, |from| std::io::copy(from, &mut std::io::sink()));
    assert_eq!(read.await.unwrap(), 34 << 20);
}

#[tokio::test]
async fn permanent_errors_are_reported_without_retries() {
    let store = Mock::start().await;
    let location = store.place();
    for (status, code) in
        [(403, "RequestTimeTooSkewed"), (403, "QuotaExceeded"), (400, "ExpiredToken")]
    {
        store.set_behavior(StoreBehavior {
            rejects_with: Some((status, code)),
            ..StoreBehavior::default()
        });
        let started = Instant::now();
        let upload = ChunkWriter::create(&location, format!("{NAME}/x.zst"), 0).await.map(drop);
        for refused in [location.folders().await.map(drop), location.write("a/x", "").await, upload]
        {
            let refused = refused.unwrap_err().to_string();
            assert!(refused.contains(&format!("{code}: The text of {code}.")), "{refused}");
        }
        assert!(started.elapsed() < Duration::from_secs(5));
    }
}

#[tokio::test]
async fn store_that_denies_deletes_still_accepts_backups() {
    let store = Mock::start().await;
    store.set_behavior(StoreBehavior { denies_deletes: true, ..StoreBehavior::default() });
    let location = store.place();
    let (first, _) = start::start_or_resume(&location, &[], "c", "").await.unwrap();

    // The lease belongs to a process on another machine. Its age is measured by the store's clock, which is fixed in
    // the past.
    let elsewhere = lease::BackupLease {
        holder: lease::ProcessId { machine: "elsewhere".into(), pid: 1 },
        ..first.clone()
    };
    elsewhere.write(&location).await.unwrap();
    let folders = catalog::list(&location).await.unwrap();
    let refused =
        start::start_or_resume(&location, &folders, "c", "").await.unwrap_err().to_string();
    assert!(refused.contains("is being made"), "its date is that of the store: {refused}");

    backup(&first.name, &[]).write(&location).await.unwrap();
    let refused = catalog::delete(&location, &[first.name]).await.unwrap_err().to_string();
    assert!(refused.contains("AccessDenied"), "{refused}");
}

#[tokio::test]
async fn unreachable_address_fails_quickly() {
    let closed = stela_test_support::ClosedPort::reserve();
    let address = format!("http://{}", closed.endpoint);
    let started = Instant::now();
    let refused = Mock::at(&address).place().folders().await.unwrap_err();
    assert!(matches!(refused, Error::Unavailable(_)), "{refused}");
    assert!(refused.to_string().contains("Connection refused"), "{refused}");
    assert!(started.elapsed() < FIRST_CONTACT_TIMEOUT * 2);
}

#[test]
fn invalid_location_is_rejected_with_the_reason() {
    let open = |url: &str| BackupLocation::open(url, Settings::default()).unwrap_err().to_string();
    assert!(open("/no/such/directory").contains("is not a directory here"));
    assert!(open("backups").contains("absolute path"));
    assert!(open("ftp://host/x").contains("cannot be used"));
    assert!(!open("s3://key:secret@bucket/x").contains("secret"));
}

#[tokio::test]
async fn a_deletion_shows_whether_the_bucket_keeps_versions() {
    let store = Mock::start().await;
    for object_lock in [false, true] {
        store.set_behavior(StoreBehavior { object_lock, ..StoreBehavior::default() });
        let location = store.place();
        location.delete("a/x").await.unwrap();
        assert_eq!(location.keeps_versions(), object_lock);
    }
}

#[tokio::test]
async fn a_bucket_with_object_lock_gets_checksums_from_the_command_and_the_tablets() {
    let store = Mock::start().await;
    let (plain, ..) = probe::begin(&store.place(), &[], "c", "").await.unwrap();
    assert_eq!(plain.settings(), store.place().settings());

    store.set_behavior(StoreBehavior { object_lock: true, ..StoreBehavior::default() });
    let (locked, ..) = probe::begin(&store.place(), &[], "c", "").await.unwrap();
    let at_tablet = BackupLocation::open(locked.url(), locked.settings().for_servers()).unwrap();
    let mut file = ChunkWriter::create(&at_tablet, format!("{NAME}/1_0.log.zst"), 0).await.unwrap();
    file.write(|to| to.write_all(b"rows")).await.unwrap();
    file.finish().await.unwrap();
}

#[tokio::test]
async fn a_store_must_serve_ranges() {
    let store = Mock::start().await;
    let (location, started, _) = probe::begin(&store.place(), &[], "c", "").await.unwrap();
    store.set_behavior(StoreBehavior { ranges_with_200: true, ..StoreBehavior::default() });
    probe::check_ranges(&location, &started).await.unwrap();
    store.set_behavior(StoreBehavior { ignores_ranges: true, ..StoreBehavior::default() });
    let error = probe::check_ranges(&location, &started).await.unwrap_err().to_string();
    assert!(error.contains("does not serve range requests"), "{error}");
}

#[tokio::test]
async fn reading_back_finds_a_file_that_the_store_has_altered() {
    let location = Mock::start().await.place();
    let mut file = ChunkWriter::create(&location, format!("{NAME}/1_0.log.zst"), 0).await.unwrap();
    file.write(|to| to.write_all(b"rows")).await.unwrap();
    let chunk = file.finish().await.unwrap();
    let mut manifest = backup(NAME, &[&chunk.path]);
    manifest.tables[0].partitions[0].chunks = vec![chunk.clone()];
    probe::read_back(&location, &manifest).await.unwrap();

    location.write(&chunk.path, vec![0; chunk.bytes as usize]).await.unwrap();
    assert!(probe::read_back(&location, &manifest).await.is_err());
}
