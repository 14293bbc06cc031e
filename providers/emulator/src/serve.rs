//! Serves an emulator over HTTP or HTTPS.

use std::{io, sync::Arc};

use bytes::Bytes;
use futures::{
    StreamExt,
    future::{Either, select},
    stream::FuturesUnordered,
};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use palisade_provider::http::{Http, Request};
use tokio::net::{TcpListener, TcpStream};

type Failure = Box<dyn std::error::Error + Send + Sync>;

async fn respond(
    api: Arc<dyn Http>,
    incoming: http::Request<Incoming>,
) -> Result<http::Response<Full<Bytes>>, Failure> {
    let (head, body) = incoming.into_parts();
    let mut request = Request::new(head.method.as_str(), format!("http://emulator{}", head.uri));
    for (name, value) in &head.headers {
        request = request.header(name.as_str(), value.to_str()?);
    }
    let body = Limited::new(body, 1 << 20).collect().await?.to_bytes();
    request.body = String::from_utf8(body.to_vec())?;
    let response = api.send(request).await?;
    let mut builder = http::Response::builder().status(response.status);
    for (name, value) in &response.headers {
        builder = builder.header(name, value);
    }
    builder = builder.header("content-type", "application/json;charset=UTF-8");
    Ok(builder.body(Full::new(Bytes::from(response.body.to_string())))?)
}

async fn connection(api: Arc<dyn Http>, stream: TcpStream, tls: Option<Arc<rustls::ServerConfig>>) {
    let (http, service) = (http1::Builder::new(), service_fn(move |r| respond(api.clone(), r)));
    // A connection that breaks is the client's to report; an injected fault breaks it on purpose.
    let _ = match tls {
        None => http.serve_connection(TokioIo::new(stream), service).await,
        Some(tls) => match tokio_rustls::TlsAcceptor::from(tls).accept(stream).await {
            Ok(stream) => http.serve_connection(TokioIo::new(stream), service).await,
            Err(_) => return,
        },
    };
}

/// Serves until the future is dropped, or returns the error that ended the listener.
pub async fn serve(
    api: Arc<dyn Http>,
    listener: TcpListener,
    tls: Option<Arc<rustls::ServerConfig>>,
) -> io::Error {
    let mut open = FuturesUnordered::new();
    loop {
        let accept = std::pin::pin!(listener.accept());
        let accepted = if open.is_empty() {
            accept.await
        } else {
            match select(accept, open.next()).await {
                Either::Left((accepted, _)) => accepted,
                Either::Right(_) => continue,
            }
        };
        match accepted {
            Ok((stream, _)) => open.push(Box::pin(connection(api.clone(), stream, tls.clone()))),
            Err(error) => return error,
        }
    }
}
