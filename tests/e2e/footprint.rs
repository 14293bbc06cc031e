//! What keeps a shim small.

use std::{fs::File, io::Read};

#[test]
fn the_binary_has_a_fixed_address() {
    const ET_EXEC: u16 = 2;
    let mut header = [0; 18];
    File::open(env!("CARGO_BIN_EXE_palisade")).unwrap().read_exact(&mut header).unwrap();
    assert_eq!(u16::from_ne_bytes([header[16], header[17]]), ET_EXEC);
}
