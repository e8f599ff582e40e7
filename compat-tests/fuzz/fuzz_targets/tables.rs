//! Checks that any field table that decodes also round-trips, within the bound. `docs/testing.md` explains how to run it.
#![no_main]

use leveret_amqp::value::{table_from_body, table_from_bytes, table_to_bytes};
use leveret_fuzz::assert_bounded;
use libfuzzer_sys::fuzz_target;

fn check(data: &[u8]) {
    if let Ok(table) = table_from_body(data) {
        let bytes = table_to_bytes(&table).expect("what was read is within the depth limit");
        let again = table_from_bytes(&bytes).expect("what was written is well-formed");
        // Compare the bytes, because NaN is not equal to itself.
        assert_eq!(bytes, table_to_bytes(&again).expect("as before"));
    }
}

fuzz_target!(|data: &[u8]| assert_bounded(data, || check(data)));
