//! Uploading a file: in one request, or as a multipart upload that is aborted if it fails.

use std::{
    ffi::OsString,
    fmt::Write as _,
    fs,
    io::{self, Read, Seek, SeekFrom},
    ops::Range,
    path::Path,
    sync::Arc,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures::StreamExt;
use md5::{Digest, Md5};
use palisade_client::edge;
use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderMap};
use rusty_s3::{S3Action, actions::CreateMultipartUpload};
use tokio::sync::{Notify, mpsc};

use super::{Result, S3Error, Store, code_of, file_error};

pub(super) const PART_SIZE_VARIABLE: &str = "PALISADE_S3_PART_SIZE";
/// Below 5 GB, which is the most that S3 takes in one request.
const PART_DEFAULT: u64 = 4 << 30;
/// S3's limits.
const PART_MIN: u64 = 5 << 20;
const PART_MAX: u64 = 5 << 30;
const PARTS_MAX: u64 = 10_000;
/// How long the upload of one part may take.
const UPLOAD_LIMIT: Duration = Duration::from_secs(6 * 3600);
/// How long the server may take to join the parts.
const COMPLETE_LIMIT: Duration = Duration::from_secs(900);
/// The pauses before an object or a part is sent again. S3 expects clients to retry its internal errors.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(1)];
const CHUNK: usize = 256 << 10;
const WAITING_MAX: usize = 4;
/// The one checksum that all stores take. Cloudflare R2 refuses a part with `x-amz-checksum-sha256`.
const CHECKSUM: &str = "content-md5";

/// The part size that the variable's value stands for.
pub(super) fn part_size(value: Option<OsString>) -> Result<u64> {
    let Some(value) = value.filter(|value| !value.is_empty()) else { return Ok(PART_DEFAULT) };
    let bytes = value.to_str().and_then(|text| palisade_values::size::parse(text).ok());
    bytes.filter(|bytes| (PART_MIN..=PART_MAX).contains(bytes)).ok_or(S3Error::PartSize)
}

/// The parts of a file. They are larger than `part_bytes` if there would be too many.
pub(super) fn parts(bytes: u64, part_bytes: u64) -> impl Iterator<Item = Range<u64>> {
    let size = part_bytes.max(bytes.div_ceil(PARTS_MAX));
    (0..bytes.div_ceil(size)).map(move |index| index * size..bytes.min((index + 1) * size))
}

impl Store {
    /// Uploads a file of this length.
    pub(super) async fn upload(&self, object: &str, file: &Path, bytes: u64) -> Result<()> {
        let credentials = Some(&self.credentials);
        if bytes <= self.part_bytes {
            let action = self.bucket.put_object(credentials, object);
            return self.put("put an object", action, file, 0..bytes).await.map(drop);
        }
        let upload = self.begin(object).await?;
        let sent = self.send_parts(object, &upload, file, bytes).await;
        if sent.is_err() {
            let action = self.bucket.abort_multipart_upload(credentials, object, &upload);
            let request = self.http.delete(self.signed(&action));
            if let Err(error) = self.send("abort a multipart upload", request).await {
                tracing::warn!(%error, object, "the parts of a failed upload remain in the bucket");
            }
        }
        sent
    }

    /// Starts a multipart upload, and returns its id.
    pub(super) async fn begin(&self, object: &str) -> Result<String> {
        let op = "start a multipart upload";
        let action = self.bucket.create_multipart_upload(Some(&self.credentials), object);
        let request = self.http.post(self.signed(&action));
        let text = self.send(op, request.header(CONTENT_LENGTH, 0)).await?;
        let parsed =
            CreateMultipartUpload::parse_response(&palisade_https::with_s3_namespace(&text));
        Ok(parsed.map_err(|_| self.incomplete(op, "upload id"))?.upload_id().to_owned())
    }

    async fn send_parts(&self, object: &str, upload: &str, file: &Path, bytes: u64) -> Result<()> {
        let (op, credentials) = ("upload a part", Some(&self.credentials));
        let mut document = String::from("<CompleteMultipartUpload>");
        for (number, range) in (1..).zip(parts(bytes, self.part_bytes)) {
            let action = self.bucket.upload_part(credentials, object, number, upload);
            let headers = self.put(op, action, file, range).await?;
            let tag = headers.get(ETAG).and_then(|tag| tag.to_str().ok());
            let tag = tag.ok_or_else(|| self.incomplete(op, "ETag"))?;
            let tag = tag.replace('&', "&amp;").replace('<', "&lt;");
            // Writing to a string cannot fail.
            let _ = write!(
                document,
                "<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>"
            );
        }
        document.push_str("</CompleteMultipartUpload>");
        let op = "complete a multipart upload";
        let tags = std::iter::empty::<&str>();
        let action = self.bucket.complete_multipart_upload(credentials, object, upload, tags);
        let request = self.http.post(self.signed(&action)).header(CONTENT_TYPE, "application/xml");
        let limits = (COMPLETE_LIMIT, COMPLETE_LIMIT);
        let (_, text) = self.exchange(op, limits, request.body(document)).await?;
        // S3 sends the status before it knows the result.
        if text.contains("<Error>") {
            let (place, code) = (self.place.clone(), code_of(&text));
            return Err(S3Error::Refused { op, place, status: 200, code });
        }
        Ok(())
    }

    /// Sends a range of a file under its signed checksum (`S3-2`). Returns the response's headers.
    async fn put<'a>(
        &'a self,
        op: &'static str,
        mut action: impl S3Action<'a>,
        file: &Path,
        range: Range<u64>,
    ) -> Result<HeaderMap> {
        let content = read(file, &range)?;
        let sum = edge::blocking(move || checksum(content));
        let sum = sum.await.ok_or(S3Error::Panicked)?.map_err(file_error("read", file))?;
        action.headers_mut().insert(CHECKSUM, sum.clone());
        let mut pauses = RETRY_PAUSES.into_iter();
        loop {
            let request = self
                .http
                .put(self.signed(&action))
                .header(CHECKSUM, &sum)
                .header(CONTENT_LENGTH, range.end - range.start)
                .body(
                    body(read(file, &range)?, self.progress.clone())
                        .map_err(file_error("read", file))?,
                );
            let error = match self.exchange(op, (UPLOAD_LIMIT, self.silence), request).await {
                Ok((headers, _)) => return Ok(headers),
                Err(error) => error,
            };
            let is_transient =
                matches!(error, S3Error::Send { .. } | S3Error::Refused { status: 500.., .. });
            let Some(pause) = pauses.next().filter(|_| is_transient) else { return Err(error) };
            tracing::info!(%error, "retrying an upload");
            edge::sleep(pause).await;
        }
    }

    fn incomplete(&self, op: &'static str, what: &'static str) -> S3Error {
        S3Error::Incomplete { op, place: self.place.clone(), what }
    }
}

fn checksum(mut content: io::Take<fs::File>) -> io::Result<String> {
    let mut hasher = Md5::new();
    let mut piece = vec![0; CHUNK];
    loop {
        match content.read(&mut piece)? {
            0 => return Ok(STANDARD.encode(hasher.finalize().as_slice())),
            length => hasher.update(&piece[..length]),
        }
    }
}

fn read(path: &Path, range: &Range<u64>) -> Result<io::Take<fs::File>> {
    let mut file = fs::File::open(path).map_err(file_error("read", path))?;
    file.seek(SeekFrom::Start(range.start)).map_err(file_error("read", path))?;
    Ok(file.take(range.end - range.start))
}

/// A request body that is read on a thread of its own.
fn body(mut content: io::Take<fs::File>, progress: Arc<Notify>) -> io::Result<reqwest::Body> {
    let (pieces, taken) = mpsc::channel::<io::Result<Vec<u8>>>(WAITING_MAX);
    edge::try_thread(move || {
        loop {
            let mut piece = Vec::with_capacity(CHUNK);
            let piece = match content.by_ref().take(CHUNK as u64).read_to_end(&mut piece) {
                Ok(0) => return,
                Ok(_) => Ok(piece),
                Err(error) => Err(error),
            };
            let is_last = piece.is_err();
            if pieces.blocking_send(piece).is_err() || is_last {
                return;
            }
        }
    })?;
    let stream = futures::stream::unfold(taken, |mut taken| async move {
        let piece = taken.recv().await?;
        Some((piece, taken))
    });
    Ok(reqwest::Body::wrap_stream(stream.inspect(move |_| progress.notify_one())))
}
