use bytes::BytesMut;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

fn decode(bytes: &[u8]) -> Result<Value, DecodeError> {
    ValueDecoder::new(bytes).value()
}

fn any_value() -> impl Strategy<Value = Value> {
    let simple = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::Boolean),
        prop_oneof![0..300u32, any::<u32>()].prop_map(Value::UInt),
        prop_oneof![0..300u64, any::<u64>()].prop_map(Value::ULong),
        any::<i16>().prop_map(Value::Short),
        any::<i64>().prop_map(Value::Timestamp),
        any::<char>().prop_map(Value::Char),
        any::<[u8; 16]>().prop_map(Value::Uuid),
        ".{0,300}".prop_map(Value::String),
        prop::collection::vec(any::<u8>(), 0..300).prop_map(|bytes| Value::Binary(bytes.into())),
    ];
    simple.prop_recursive(4, 40, 5, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..5).prop_map(Value::List),
            prop::collection::vec((inner.clone(), inner.clone()), 0..5).prop_map(Value::Map),
            (
                inner
                    .clone()
                    .prop_filter("one descriptor", |item| item.inner().code().is_none()),
                1..4usize
            )
                .prop_map(|(item, count)| Value::Array(vec![item; count])),
            (any::<u64>(), inner).prop_map(|(code, value)| Value::described(code, value)),
        ]
    })
}

#[test]
fn symbolic_descriptor_and_short_list_mean_the_same_as_the_usual_forms() {
    let value = decode(b"\x00\xa3\x0famqp:close:list\xc0\x02\x01\x40").unwrap();
    assert_eq!(
        (value.code(), value.field(0), value.field(7)),
        (Some(descriptor::CLOSE), &Value::Null, &Value::Null)
    );
}

#[test]
fn small_input_cannot_cause_deep_recursion_or_a_large_allocation() {
    assert_eq!(
        decode(b"\xf0\x00\x00\x00\x05\xff\xff\xff\xff\x40"),
        Err("there are more than 100,000 values")
    );
    assert_eq!(
        decode(&b"\x00\x44".repeat(1000)),
        Err("values are nested more than 32 deep")
    );
    assert_eq!(decode(b"\xb0\xff\xff\xff\xff"), Err("a value is truncated"));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn value_survives_its_encoding(value in any_value()) {
        let mut bytes = BytesMut::new();
        value.encode(&mut bytes);
        prop_assert_eq!(value_length(&bytes), Ok(bytes.len()));
        prop_assert!(decode(&bytes[..bytes.len() - 1]).is_err());
        prop_assert_eq!(decode(&bytes), Ok(value));
    }

    #[test]
    fn decoder_and_scanner_agree_on_damaged_input(value in any_value(), at: prop::sample::Index, byte: u8) {
        let mut bytes = BytesMut::new();
        value.encode(&mut bytes);
        *at.get_mut(&mut bytes) = byte;
        let mut decoder = ValueDecoder::new(&bytes);
        if decoder.value().is_ok() {
            prop_assert_eq!(value_length(&bytes), Ok(bytes.len() - decoder.rest.len()));
        }
    }
}
