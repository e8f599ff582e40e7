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

/// Encodes an array whose elements have no bytes.
fn array_of(count: u32, constructor: &[u8]) -> Vec<u8> {
    let size = constructor.len() as u32 + 4;
    [
        &[0xf0][..],
        &size.to_be_bytes(),
        &count.to_be_bytes(),
        constructor,
    ]
    .concat()
}

#[test]
fn arrays_expand_only_in_proportion_to_the_input() {
    let described_null = [&b"\x00\xa3\xff"[..], &[b'd'; 255], b"\x40"].concat();
    let two_arrays = [&b"\xc0\x15\x02"[..], &array_of(200, b"\x40").repeat(2)].concat();
    for bytes in [
        array_of(99_000, b"\x40"),
        array_of(99_000, &described_null),
        array_of(200, &described_null),
        two_arrays,
    ] {
        assert_eq!(
            decode(&bytes).err(),
            Some("an array has too many elements for its size")
        );
    }
    assert_eq!(
        decode(&array_of(256, b"\x41")),
        Ok(Value::Array(vec![Value::Boolean(true); 256]))
    );
}

#[test]
fn long_array_of_described_values_is_accepted() {
    let name = Value::symbol("com.example:a-descriptor-of-some-length:list");
    let array = Value::Array(vec![
        Value::Described(Box::new((name, Value::UShort(1))));
        10_000
    ]);
    let mut bytes = BytesMut::new();
    array.encode(&mut bytes);
    assert_eq!(decode(&bytes), Ok(array));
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
