//! What keeps a shim small, and that a workload notices none of it.

use std::{fs, io::Read};

use crate::support::Dev;

#[test]
fn the_binary_has_a_fixed_address() {
    const ET_EXEC: u16 = 2;
    let mut header = [0; 18];
    fs::File::open(env!("CARGO_BIN_EXE_palisade")).unwrap().read_exact(&mut header).unwrap();
    assert_eq!(u16::from_ne_bytes([header[16], header[17]]), ET_EXEC);
}

#[test]
fn a_workload_may_use_huge_pages_although_the_allocator_turns_them_off() {
    let dev = Dev::start();
    let spec = dev.home.write("sleep.yaml", "{name: sleep, task: {command: [sleep, '1000']}}");
    dev.palisade(&["workload", "apply", "-f", spec.to_str().unwrap()]).ok();
    let status = fs::read_to_string(format!("/proc/{}/status", dev.instances()[0].pid)).unwrap();
    assert!(status.contains("THP_enabled:\t1"), "{status}");
}
