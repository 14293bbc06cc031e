//! Compiles the protocol files with protox, so that no `protoc` is needed on the machine.

use std::error::Error;

use tonic_prost_build::{Builder, configure};

fn compile(dir: &str, file: &str, builder: Builder) -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={dir}/{file}");
    Ok(builder.compile_fds(protox::compile([file], [dir])?)?)
}

fn main() -> Result<(), Box<dyn Error>> {
    // These hold secrets, so palisade-proto writes their `Debug` by hand.
    let agent = configure().skip_debug([
        "palisade.agent.v1.Secret",
        "palisade.agent.v1.IngressUpdate",
        "palisade.agent.v1.IdentityToken",
    ]);
    compile("../../api/proto/proto", "agent.proto", agent)?;

    let peer = configure().bytes(".").codec_path("crate::peer::codec::SmallCodec");
    compile("../../raft/proto", "peer.proto", peer)
}
