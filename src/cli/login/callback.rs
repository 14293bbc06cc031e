//! The loopback address to which the browser returns from the identity provider.

use std::{collections::BTreeMap, convert::Infallible, net::Ipv4Addr, time::Duration};

use hyper::{Response, StatusCode, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use palisade_cli::output::{Exit, Failure, Outcome};
use palisade_client::edge;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{mpsc, oneshot},
};

/// A browser that has returned with the expected state, and waits for the text to show.
struct Returned {
    query: BTreeMap<String, String>,
    reply: oneshot::Sender<String>,
}

pub(super) struct Listener {
    socket: TcpListener,
    pub url: String,
}

impl Listener {
    pub async fn bind(port: u16) -> Outcome<Self> {
        let failed = |error: std::io::Error| {
            Failure::caused(format!("cannot listen on port {port}"), &error)
                .hint("end the other sign-in, or use --port or --device")
        };
        let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(failed)?;
        let port = socket.local_addr().map_err(failed)?.port();
        Ok(Self { socket, url: format!("http://localhost:{port}/callback") })
    }

    /// Waits for the browser, passes its code to `finish`, and shows it the result.
    pub(crate) async fn receive<T>(
        self,
        state: &str,
        finish: impl AsyncFnOnce(String) -> Outcome<T>,
    ) -> Outcome<T> {
        let ((sender, mut returns), state) = (mpsc::channel(1), state.to_owned());
        let accepting = edge::spawn(async move {
            while let Ok((stream, _)) = self.socket.accept().await {
                edge::spawn(serve(stream, state.clone(), sender.clone()));
            }
        });
        let Some((Returned { mut query, reply }, closed)) = returns.recv().await else {
            return Err(Failure::new(Exit::Unavailable, "cannot accept the browser's connection"));
        };
        accepting.abort();
        let result = match query.remove("code") {
            Some(code) => finish(code).await,
            None => {
                let said = ["error", "error_description"].map(|name| query.remove(name));
                let said = said.into_iter().flatten().collect::<Vec<_>>().join(": ");
                let detail = format!("the identity provider refused the sign-in: {said:.500}");
                Err(Failure::new(Exit::Denied, detail))
            }
        };
        let text = match &result {
            Ok(_) => "You are signed in to Palisade. You can close this tab.".to_owned(),
            Err(failure) => format!("The sign-in failed: {}", failure.detail),
        };
        if reply.send(text).is_ok() {
            edge::within(Duration::from_secs(2), closed.closed()).await;
        }
        result
    }
}

/// Forwards each callback request, with a channel that closes when its connection does.
async fn serve(
    stream: TcpStream,
    state: String,
    returns: mpsc::Sender<(Returned, mpsc::Sender<()>)>,
) {
    let (closed, _open) = mpsc::channel(1);
    let (state, returns, closed) = (&state, &returns, &closed);
    let service = service_fn(|request: hyper::Request<hyper::body::Incoming>| async move {
        let query = form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes());
        let query: BTreeMap<String, String> = query.into_owned().collect();
        let (reply, text) = oneshot::channel();
        if request.uri().path() == "/callback" && query.get("state") == Some(state) {
            // If the sign-in is over, this drops `reply`.
            drop(returns.send((Returned { query, reply }, closed.clone())).await);
        } else {
            drop(reply);
        }
        let response = match text.await {
            Ok(text) => plain(StatusCode::OK, text),
            Err(_) => plain(StatusCode::BAD_REQUEST, "This is not the sign-in in progress.".into()),
        };
        Ok::<_, Infallible>(response)
    });
    let connection =
        http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "a connection to the return address failed");
    }
}

fn plain(status: StatusCode, text: String) -> Response<String> {
    let mut response = Response::new(text);
    *response.status_mut() = status;
    for (name, value) in
        [("content-type", "text/plain; charset=utf-8"), ("x-content-type-options", "nosniff")]
    {
        response.headers_mut().insert(name, hyper::header::HeaderValue::from_static(value));
    }
    response
}
