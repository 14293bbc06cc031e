//! How the binary is linked.

use std::{fs::File, io::Read};

#[test]
fn the_binary_is_loaded_at_a_random_address() {
    const ET_DYN: u16 = 3;
    let mut header = [0; 18];
    File::open(env!("CARGO_BIN_EXE_palisade")).unwrap().read_exact(&mut header).unwrap();
    assert_eq!(u16::from_ne_bytes([header[16], header[17]]), ET_DYN);
}
