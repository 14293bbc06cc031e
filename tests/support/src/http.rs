//! A small HTTP server that stands in for another service.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
};

/// A request that the mock has received.
#[derive(Clone, Debug)]
pub struct Request {
    /// Such as `GET`.
    pub method: String,
    /// The path with its query.
    pub target: String,
    /// Names are in lower case.
    pub headers: Vec<(String, String)>,
    /// As many bytes as `Content-Length` announced.
    pub body: Vec<u8>,
}

impl Request {
    /// The value of the header with this lower-case name.
    pub fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().find(|(found, _)| found == name)?;
        Some(value)
    }

    fn read(stream: &TcpStream) -> io::Result<Self> {
        let mut reader = BufReader::new(stream);
        let first = read_line(&mut reader)?;
        let (method, rest) = first.split_once(' ').ok_or(io::ErrorKind::InvalidData)?;
        let (target, _version) = rest.split_once(' ').ok_or(io::ErrorKind::InvalidData)?;

        let mut headers = Vec::new();
        while let Some((name, value)) = read_line(&mut reader)?.split_once(':') {
            headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }

        let mut request =
            Self { method: method.into(), target: target.into(), headers, body: vec![] };
        assert_eq!(request.header("transfer-encoding"), None, "the mock reads no chunked body");
        let length = request.header("content-length").map_or(0, |length| length.parse().unwrap());
        request.body.resize(length, 0);
        reader.read_exact(&mut request.body)?;
        Ok(request)
    }
}

fn read_line(reader: &mut impl BufRead) -> io::Result<String> {
    reader.lines().next().unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()))
}

/// Starts a server on loopback, and returns its URL. It handles one request at a time until the process exits.
///
/// `respond` returns the status and the body of each response.
pub fn serve_http(mut respond: impl FnMut(Request) -> (u16, String) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            // A client may give up at any moment, and the mock must still serve the next one.
            let _ = stream.and_then(|mut stream| {
                let (status, body) = respond(Request::read(&stream)?);
                let length = body.len();
                let head =
                    format!("HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: {length}");
                stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes())
            });
        }
    });
    url
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_served_after_a_client_that_sent_nothing() {
        let url = serve_http(|request| {
            let name = request.header("x-name").unwrap();
            (201, format!("{} {} {name} {:?}", request.method, request.target, request.body))
        });
        let connect = || TcpStream::connect(url.strip_prefix("http://").unwrap()).unwrap();
        drop(connect());

        let mut client = connect();
        client
            .write_all(b"PUT /a?b HTTP/1.1\r\nX-Name: c\r\nContent-Length: 1\r\n\r\n\x07")
            .unwrap();
        let response = io::read_to_string(client).unwrap();
        assert!(response.starts_with("HTTP/1.1 201 "), "{response}");
        assert!(response.ends_with("\r\n\r\nPUT /a?b c [7]"), "{response}");
    }
}
