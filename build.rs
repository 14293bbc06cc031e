//! Sets `cfg(server)` where the binary has the replica, the agent and `dev`: on Linux, without the feature `client`.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(server)");
    let is_linux = std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux");
    if is_linux && std::env::var_os("CARGO_FEATURE_CLIENT").is_none() {
        println!("cargo::rustc-cfg=server");
    }
}
