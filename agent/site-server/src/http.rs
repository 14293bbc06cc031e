//! The HTTP server. Files are streamed, so its memory does not depend on their size.

use std::{convert::Infallible, fs::File, io, os::unix::fs::FileExt, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::stream::try_unfold;
use http_body_util::{BodyExt, Full, Limited, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    Request, StatusCode,
    body::{Frame, Incoming},
    header::{CONTENT_LENGTH, HOST},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{sync::Semaphore, time::timeout};

use crate::{Site, boot, installer::Report, state::Content};

const CONNECTIONS_MAX: usize = 1024;
const CHUNK_BYTES: usize = 128 * 1024;
const REPORT_BYTES_MAX: usize = 64 * 1024;
const REQUEST_LIMIT: Duration = Duration::from_secs(30);

type Response = hyper::Response<UnsyncBoxBody<Bytes, io::Error>>;

pub(crate) async fn serve(site: &Arc<Site>) {
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = connections.clone().acquire_owned().await {
        let (stream, peer) = match site.listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection to the site");
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
        };
        let site = site.clone();
        let service = service_fn(move |request| {
            let site = site.clone();
            async move { Ok::<_, Infallible>(respond(&site, request).await) }
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(REQUEST_LIMIT)
            .max_buf_size(CHUNK_BYTES)
            // BusyBox's wget closes its sending side after the request.
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service);
        tokio::spawn(async move {
            if let Ok(Err(error)) = timeout(palisade_site::WRITE.timeout, connection).await {
                tracing::debug!(%peer, %error, "a connection to the site failed");
            }
            drop(permit);
        });
    }
}

async fn respond(site: &Site, request: Request<Incoming>) -> Response {
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let segments: Vec<&str> = path.split('/').skip(1).collect();
    match (method.as_str(), segments.as_slice()) {
        ("GET", ["boot.ipxe"]) => full(StatusCode::OK, boot::ENTRY),
        ("GET", ["machine.ipxe"]) => script(site, &request),
        ("GET", ["installer", name]) if boot::FILES.contains(name) => {
            let file = File::open(site.installer_file(name));
            file.and_then(|file| stream(Arc::new(file)))
                .unwrap_or_else(|error| failed(name, &error))
        }
        ("POST", ["report", key]) => report(site, key, request.into_body()).await,
        ("GET", ["step", id]) => match site.workflows.borrow().content(id) {
            Some(Content::Archive(bytes)) => full(StatusCode::OK, bytes),
            Some(Content::Image(image)) => {
                stream(image.file.clone()).unwrap_or_else(|error| failed("image", &error))
            }
            Some(Content::Nothing) | None => full(StatusCode::NOT_FOUND, "no such step\n"),
        },
        _ => full(StatusCode::NOT_FOUND, "not found; machines boot from /boot.ipxe\n"),
    }
}

fn script(site: &Site, request: &Request<Incoming>) -> Response {
    let parameter = |name: &str| {
        let mut pairs = form_urlencoded::parse(request.uri().query().unwrap_or("").as_bytes());
        pairs.find(|(key, _)| key == name).map(|(_, value)| value.into_owned()).unwrap_or_default()
    };
    let (uuid, mac) = (parameter("uuid"), parameter("mac"));
    let is_plain =
        |host: &&str| host.chars().all(|c| c.is_ascii_alphanumeric() || ".-:[]".contains(c));
    let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    let Some(host) = host.filter(is_plain) else {
        return full(StatusCode::BAD_REQUEST, "the Host header is missing or malformed\n");
    };
    let mut key = None;
    site.workflows.send_modify(|workflows| key = workflows.boot(&uuid, &mac));
    let boots = if key.is_some() { "the installer" } else { "its own disk" };
    let (uuid, mac) = (palisade_site::parse_uuid(&uuid).ok(), palisade_site::parse_mac(&mac).ok());
    tracing::info!(uuid, mac, "a machine boots {boots}");
    full(StatusCode::OK, key.map_or(boot::OWN_DISK.to_owned(), |key| boot::installer(host, &key)))
}

async fn report(site: &Site, key: &str, body: Incoming) -> Response {
    let body = timeout(REQUEST_LIMIT, Limited::new(body, REPORT_BYTES_MAX).collect()).await;
    let body = body.ok().and_then(Result::ok).map(|body| body.to_bytes());
    let Some(report) = body.and_then(|body| Report::parse(&String::from_utf8_lossy(&body))) else {
        return full(StatusCode::BAD_REQUEST, "the report is malformed or too large\n");
    };
    let mut instruction = String::new();
    site.workflows.send_modify(|workflows| instruction = workflows.report(key, report));
    full(StatusCode::OK, instruction + "\n")
}

fn full(status: StatusCode, body: impl Into<Bytes>) -> Response {
    let body = Full::new(body.into()).map_err(|never| match never {});
    let mut response = Response::new(body.boxed_unsync());
    *response.status_mut() = status;
    response
}

fn failed(file: &str, error: &io::Error) -> Response {
    tracing::error!(file, %error, "the site cannot read a file");
    full(StatusCode::INTERNAL_SERVER_ERROR, "cannot read the file; see the agent's log\n")
}

fn stream(file: Arc<File>) -> io::Result<Response> {
    let length = file.metadata()?.len();
    let chunks = try_unfold(0, move |offset: u64| {
        let file = file.clone();
        async move {
            let size = usize::try_from(length - offset).unwrap_or(usize::MAX).min(CHUNK_BYTES);
            if size == 0 {
                return Ok::<_, io::Error>(None);
            }
            let mut chunk = vec![0; size];
            let read = move || file.read_exact_at(&mut chunk, offset).map(|()| Bytes::from(chunk));
            let chunk = tokio::task::spawn_blocking(read).await??;
            Ok(Some((Frame::data(chunk), offset + size as u64)))
        }
    });
    let mut response = Response::new(StreamBody::new(chunks).boxed_unsync());
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    Ok(response)
}
