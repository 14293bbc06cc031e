//! A merged log as a text file. It is converted as it streams, so its size does not matter.

use bytes::Bytes;
use futures::TryStreamExt as _;
use http::header;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use serde::Deserialize;

use crate::respond::{self, Response};

/// What a line of text needs of a line of `logs.search`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Entry {
    kind: String,
    time: String,
    instance: String,
    instance_id: String,
    text: String,
    partial: bool,
}

/// Converts lines of JSON to lines of a time, an instance and a text.
#[derive(Default)]
struct Converter {
    /// The start of a line of JSON.
    rest: Vec<u8>,
    /// The instance and the stream of a line of text that has not ended.
    open: Option<String>,
}

impl Converter {
    fn convert(&mut self, chunk: &[u8]) -> serde_json::Result<String> {
        self.rest.extend(chunk);
        let end = self.rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let lines: Vec<u8> = self.rest.drain(..end).collect();
        let mut text = String::new();
        for entry in serde_json::Deserializer::from_slice(&lines).into_iter() {
            self.write(&entry?, &mut text);
        }
        Ok(text)
    }

    fn write(&mut self, entry: &Entry, text: &mut String) {
        let kind = entry.kind.as_str();
        let source = format!("{} {kind}", entry.instance_id);
        if self.open.take_if(|open| *open != source).is_some() {
            text.push('\n');
        }
        if matches!(kind, "instance" | "done") {
            return;
        }
        if self.open.is_none() {
            let mark = if matches!(kind, "stdout" | "stderr") { " | " } else { " - " };
            text.extend([entry.time.as_str(), " ", &entry.instance, mark]);
        }
        self.open = entry.partial.then_some(source);
        text.extend([entry.text.as_str(), if self.open.is_some() { "" } else { "\n" }]);
    }
}

/// Converts a response of `logs.search`. A refusal stays as it is.
pub(crate) fn as_text(response: Response) -> Response {
    if !response.status().is_success() {
        return response;
    }
    let mut converter = Converter::default();
    let mut response = response.map(|body| {
        let frames = body.into_data_stream().and_then(move |chunk| {
            let text = converter.convert(&chunk).map_err(Into::into);
            std::future::ready(text.map(|text| Frame::data(Bytes::from(text))))
        });
        StreamBody::new(frames).boxed_unsync()
    });
    respond::set(&mut response, header::CONTENT_TYPE, "text/plain; charset=utf-8");
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_become_lines_wherever_the_chunks_end() {
        let json = r#"{"kind":"instance","time":"t0","instance":"a","instanceId":"1","text":""}
{"kind":"stdout","time":"t1","instance":"a","instanceId":"1","text":"lo","partial":true}
{"kind":"stdout","time":"t2","instance":"a","instanceId":"1","text":"ng é"}
{"kind":"stderr","time":"t3","instance":"a","instanceId":"1","text":"cut","partial":true}
{"kind":"ended","time":"t4","instance":"a","instanceId":"1","text":"exited"}
{"kind":"done","time":"t5","text":""}
"#;
        for size in [1, 7, 1000] {
            let mut converter = Converter::default();
            let chunks = json.as_bytes().chunks(size);
            let text: String = chunks.map(|chunk| converter.convert(chunk).unwrap()).collect();
            assert_eq!(text, "t1 a | long é\nt3 a | cut\nt4 a - exited\n");
        }
    }
}
