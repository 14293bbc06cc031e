//! Links the binary at a fixed address on Linux.
//!
//! Each instance has a shim, which is this binary. At a fixed address there is no data to relocate, so the shims share
//! those pages instead of copying almost a megabyte each.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let setting =
        |name: &str| std::env::var(format!("CARGO_CFG_TARGET_{name}")).unwrap_or_default();
    // A static build needs `-C relocation-model=static` instead, as in `deploy/release`.
    if setting("OS") == "linux" && !setting("FEATURE").contains("crt-static") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
