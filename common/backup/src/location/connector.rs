//! An HTTP connector whose timeouts tolerate slow networks.
//!
//! A fixed response timeout would abort large uploads, so their timeout grows with their size. The kernel closes a
//! connection that stops making progress (`TCP_USER_TIMEOUT`, which `reqwest` sets).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use md5::{Digest as _, Md5};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use tonic::codegen::http::{HeaderValue, Method, StatusCode};

/// How long a store may take to respond, or to send more of its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The largest request body that is assumed to be sent within the response timeout.
const SMALL_REQUEST_BYTES: usize = 4 << 10;
/// An upload that is slower than this times out.
const MIN_UPLOAD_BYTES_PER_SECOND: u64 = 8 << 10;

/// Creates HTTP clients for object stores.
#[derive(Debug)]
pub(super) struct StoreConnector {
    /// Set when a response shows that the store keeps deleted objects.
    pub(super) keeps_versions: Arc<AtomicBool>,
}

impl HttpConnector for StoreConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let connect = |options: &ClientOptions| ReqwestConnector::default().connect(options);
        Ok(HttpClient::new(StoreHttpService {
            requests: connect(&options.clone().with_read_timeout(RESPONSE_TIMEOUT))?,
            uploads: connect(options)?,
            keeps_versions: self.keeps_versions.clone(),
        }))
    }
}

#[derive(Debug)]
struct StoreHttpService {
    requests: HttpClient,
    uploads: HttpClient,
    keeps_versions: Arc<AtomicBool>,
}

impl StoreHttpService {
    async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        add_content_md5(&mut request).await?;
        let bytes = request.body().content_length();
        if bytes <= SMALL_REQUEST_BYTES {
            return self.requests.execute(request).await;
        }

        let timeout =
            RESPONSE_TIMEOUT + Duration::from_secs(bytes as u64 / MIN_UPLOAD_BYTES_PER_SECOND);
        let response = tokio::time::timeout(timeout, self.uploads.execute(request)).await;
        let timeout_error = io::Error::new(io::ErrorKind::TimedOut, "the upload timed out");
        response.unwrap_or_else(|_| Err(HttpError::new(HttpErrorKind::Timeout, timeout_error)))
    }
}

/// Adds `Content-MD5` to an upload that has a SHA-256 checksum. A bucket with a default retention requires that header
/// or `x-amz-sdk-checksum-algorithm`, and `object_store` sends neither. The request is already signed at this point,
/// and S3 accepts unsigned headers only if their names do not start with `x-amz-`.
async fn add_content_md5(request: &mut HttpRequest) -> Result<(), HttpError> {
    if request.method() != Method::PUT || !request.headers().contains_key("x-amz-checksum-sha256") {
        return Ok(());
    }

    let mut body = request.body().clone();
    let mut hasher = Md5::new();
    while let Some(frame) = body.frame().await {
        if let Some(bytes) = frame?.data_ref() {
            hasher.update(bytes);
        }
    }

    let digest = HeaderValue::try_from(BASE64_STANDARD.encode(hasher.finalize()))
        .map_err(|error| HttpError::new(HttpErrorKind::Request, error))?;
    request.headers_mut().insert("content-md5", digest);
    Ok(())
}

/// Whether a response comes from a bucket with versioning or soft delete.
fn shows_versions(response: &HttpResponse) -> bool {
    let header = |name: &str| response.headers().get(name);
    header("x-amz-version-id").is_some_and(|version| version != "null")
        || header("x-amz-delete-marker").is_some_and(|marker| marker == "true")
        || header("x-ms-version-id").is_some()
        || header("x-ms-delete-type-permanent").is_some_and(|permanent| permanent == "false")
}

impl HttpService for StoreHttpService {
    fn call<'a, 'b>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'b, Result<HttpResponse, HttpError>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move {
            let mut response = self.send(request).await?;
            // Some stores, such as rclone's, send the requested range with status 200 instead of 206.
            if response.status() == StatusCode::OK
                && response.headers().contains_key("content-range")
            {
                *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            }
            self.keeps_versions.fetch_or(shows_versions(&response), Ordering::Relaxed);
            Ok(response)
        })
    }
}
