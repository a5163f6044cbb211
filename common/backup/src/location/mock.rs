//! A minimal S3 server for tests, which can imitate the quirks of several stores.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::{BackupLocation, Settings};

/// The maximum number of keys in one list response.
const LIST_PAGE_SIZE: usize = 1000;
/// The minimum size of every upload part except the last.
const MIN_PART_BYTES: usize = 5 << 20;

/// How the store behaves.
#[derive(Clone, Default)]
pub(super) struct StoreBehavior {
    /// Every request gets this status and code.
    pub(super) rejects_with: Option<(u16, &'static str)>,
    /// The store responds with 503 until this time.
    pub(super) busy_until: Option<Instant>,
    /// The credentials may not delete anything.
    pub(super) denies_deletes: bool,
    /// The bucket has object lock: it keeps versions, and requires a checksum with each upload.
    pub(super) object_lock: bool,
    /// A range request gets the whole object.
    pub(super) ignores_ranges: bool,
    /// A range is sent with status 200.
    pub(super) ranges_with_200: bool,
}

#[derive(Default)]
struct Store {
    rules: StoreBehavior,
    objects: BTreeMap<String, Vec<u8>>,
    uploads: BTreeMap<String, BTreeMap<usize, Vec<u8>>>,
    /// The lengths of the parts of the last upload that was completed.
    parts: Vec<usize>,
}

/// A handle to the mock store, which stops with the runtime.
#[derive(Clone)]
pub(super) struct Mock {
    address: String,
    store: Arc<Mutex<Store>>,
}

struct Request {
    method: String,
    path: String,
    query: BTreeMap<String, String>,
    range: Option<(usize, usize)>,
    has_checksum: bool,
    body: Vec<u8>,
}

type MockResponse = (u16, Vec<u8>);

impl Mock {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let mock = Self { address, store: Arc::default() };
        let store = mock.store.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let store = store.clone();
                // A client may disconnect mid-request.
                tokio::spawn(async move { _ = serve(stream, &store).await });
            }
        });
        mock
    }

    /// Returns a handle for `address` without starting a server.
    pub(super) fn at(address: &str) -> Self {
        Self { address: address.to_owned(), store: Arc::default() }
    }

    pub(super) fn place(&self) -> BackupLocation {
        let settings = [
            ("aws_endpoint", self.address.as_str()),
            ("aws_allow_http", "true"),
            ("aws_access_key_id", "key"),
            ("aws_secret_access_key", "a-secret"),
            ("aws_region", "here"),
        ];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
        BackupLocation::open("s3://bucket/backups", Settings(settings.into())).unwrap()
    }

    pub(super) fn set_behavior(&self, rules: StoreBehavior) {
        self.store.lock().rules = rules;
    }

    pub(super) fn set_busy_for(&self, time: Duration) {
        self.set_behavior(StoreBehavior {
            busy_until: Some(Instant::now() + time),
            ..StoreBehavior::default()
        });
    }

    pub(super) fn parts(&self) -> Vec<usize> {
        self.store.lock().parts.clone()
    }
}

async fn serve(stream: TcpStream, store: &Mutex<Store>) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    while let Some(request) = read(&mut stream).await? {
        let (status, body) = store.lock().answer(&request);
        let rules = store.lock().rules.clone();
        let sent_status = if rules.ranges_with_200 && status == 206 { 200 } else { status };
        let mut head = format!(
            "HTTP/1.1 {sent_status} X\r\nETag: \"x\"\r\nLast-Modified: Sun, 20 Dec 2026 06:00:00 GMT\r\nContent-Length: {}\r\n",
            body.len()
        );
        if let Some((from, _)) = request.range.filter(|_| status == 206) {
            let to = from + body.len() - 1;
            write!(head, "Content-Range: bytes {from}-{to}/{}\r\n", to + 1).unwrap();
        }
        if rules.object_lock {
            head.push_str("x-amz-version-id: 7\r\n");
        }
        stream.write_all(format!("{head}\r\n").as_bytes()).await?;
        if request.method != "HEAD" {
            stream.write_all(&body).await?;
        }
        stream.flush().await?;
    }
    Ok(())
}

/// The next request on a connection.
async fn read(stream: &mut BufReader<TcpStream>) -> std::io::Result<Option<Request>> {
    let mut request_line = String::new();
    if stream.read_line(&mut request_line).await? == 0 {
        return Ok(None);
    }

    let mut length = 0;
    let mut range = None;
    let mut content_md5 = None;
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        let Some((name, value)) = line.trim().split_once(": ") else { break };
        match name.to_ascii_lowercase().as_str() {
            "content-length" => length = value.parse().unwrap(),
            "content-md5" => content_md5 = Some(value.to_owned()),
            "range" => {
                let (from, to) = value.trim_start_matches("bytes=").split_once('-').unwrap();
                range = Some((from.parse().unwrap(), to.parse().unwrap()));
            }
            _ => {}
        }
    }

    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    let has_checksum =
        content_md5.is_some_and(|sent| sent == BASE64_STANDARD.encode(Md5::digest(&body)));

    let mut words = request_line.split(' ');
    let method = words.next().unwrap_or_default().to_owned();
    let url = url::Url::parse("http://h").unwrap().join(words.next().unwrap_or_default()).unwrap();
    let query = url.query_pairs().into_owned().collect();
    let path = url.path().trim_start_matches("/bucket").trim_start_matches('/').to_owned();
    Ok(Some(Request { method, path, query, range, has_checksum, body }))
}

fn error_response(status: u16, code: &str) -> MockResponse {
    let text = format!("<Error><Code>{code}</Code><Message>The text of {code}.</Message></Error>");
    (status, text.into())
}

impl Store {
    fn answer(&mut self, request: &Request) -> MockResponse {
        if let Some((status, code)) = self.rules.rejects_with {
            return error_response(status, code);
        }
        if self.rules.busy_until.is_some_and(|until| Instant::now() < until) {
            return error_response(503, "SlowDown");
        }
        if self.rules.object_lock && request.method == "PUT" && !request.has_checksum {
            return error_response(400, "InvalidRequest");
        }

        let parameter = |name: &str| request.query.get(name).cloned();
        let path = request.path.clone();
        match (request.method.as_str(), parameter("uploadId")) {
            ("POST", None) if parameter("uploads").is_some() => {
                let id = self.uploads.len().to_string();
                self.uploads.insert(id.clone(), BTreeMap::new());
                let text = format!(
                    "<InitiateMultipartUploadResult><Bucket>b</Bucket><Key>k</Key><UploadId>{id}</UploadId></InitiateMultipartUploadResult>"
                );
                (200, text.into())
            }
            // Bulk deletion is not supported.
            ("POST", None) => error_response(501, "NotImplemented"),
            ("PUT", Some(id)) => {
                let number = parameter("partNumber").unwrap().parse().unwrap();
                self.uploads.get_mut(&id).unwrap().insert(number, request.body.clone());
                (200, Vec::new())
            }
            ("POST", Some(id)) => {
                let parts = self.uploads.get(&id).cloned().unwrap();
                self.parts = parts.values().map(Vec::len).collect();
                let leading_parts = &self.parts[..self.parts.len() - 1];
                if leading_parts
                    .iter()
                    .any(|part| *part < MIN_PART_BYTES || *part != leading_parts[0])
                {
                    return error_response(400, "EntityTooSmall");
                }
                self.objects.insert(path, parts.into_values().flatten().collect());
                let text =
                    "<CompleteMultipartUploadResult><ETag>x</ETag></CompleteMultipartUploadResult>";
                (200, text.into())
            }
            ("DELETE", _) if self.rules.denies_deletes => error_response(403, "AccessDenied"),
            ("DELETE", id) => {
                match id {
                    Some(id) => drop(self.uploads.remove(&id)),
                    None => drop(self.objects.remove(&path)),
                }
                (204, Vec::new())
            }
            ("PUT", None) => {
                self.objects.insert(path, request.body.clone());
                (200, Vec::new())
            }
            _ if path.is_empty() => (200, self.list(&request.query).into()),
            _ => match (
                self.objects.get(&path),
                request.range.filter(|_| !self.rules.ignores_ranges),
            ) {
                (None, _) => error_response(404, "NoSuchKey"),
                (Some(body), None) => (200, body.clone()),
                (Some(body), Some((from, to))) => {
                    (206, body[from..(to + 1).min(body.len())].to_vec())
                }
            },
        }
    }

    fn list(&self, query: &BTreeMap<String, String>) -> String {
        let text = |name: &str| query.get(name).map(String::as_str).unwrap_or_default();
        let prefix = text("prefix");
        let after = text("continuation-token");

        let mut names: Vec<(String, usize)> = Vec::new();
        for (name, body) in self.objects.iter().filter(|(name, _)| name.starts_with(prefix)) {
            let folder =
                name[prefix.len()..].split_once('/').filter(|_| !text("delimiter").is_empty());
            let name = folder.map_or(name.clone(), |(folder, _)| format!("{prefix}{folder}/"));
            if *name > *after && names.last().is_none_or(|last| last.0 != name) {
                names.push((name, body.len()));
            }
        }

        let is_truncated = names.len() > LIST_PAGE_SIZE;
        let mut entries = String::new();
        names.truncate(LIST_PAGE_SIZE);
        for (name, size) in &names {
            if name.ends_with('/') {
                write!(entries, "<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>")
                    .unwrap();
            } else {
                write!(entries, "<Contents><Key>{name}</Key><LastModified>2026-12-20T06:00:00.000Z</LastModified><ETag>x</ETag><Size>{size}</Size></Contents>").unwrap();
            }
        }

        let next = names.last().filter(|_| is_truncated).map_or(String::new(), |(name, _)| {
            format!("<NextContinuationToken>{name}</NextContinuationToken>")
        });
        format!(
            "<ListBucketResult><IsTruncated>{is_truncated}</IsTruncated>{next}{entries}</ListBucketResult>"
        )
    }
}
