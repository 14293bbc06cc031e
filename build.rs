//! Sets `cfg(server)` where the binary has the replica, the agent and `dev`: on Linux, without the feature `client`.
//! Links an unoptimised binary at a fixed address.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(server)");
    let is_linux = std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux");
    if is_linux && std::env::var_os("CARGO_FEATURE_CLIENT").is_none() {
        println!("cargo::rustc-cfg=server");
    }

    // Relocating an unoptimised binary takes a quarter of a CLI call's time, and the tests make thousands of calls.
    let is_glibc = is_linux && std::env::var("CARGO_CFG_TARGET_ENV").is_ok_and(|env| env == "gnu");
    let is_static =
        std::env::var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|all| all.contains("crt-static"));
    if is_glibc && !is_static && std::env::var("OPT_LEVEL").is_ok_and(|level| level == "0") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
