use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

fn message() -> MessageHead {
    let application = [
        ("n", Value::UByte(6)),
        ("name", Value::string("it's 50%")),
        ("a b]", Value::Double(1.5)),
    ];
    MessageHead {
        properties: Value::List(vec![
            Value::Binary(b"\x0a\xff"[..].into()),
            Value::Null,
            Value::Null,
            Value::string("order"),
        ]),
        application: Value::map(Value::String, application),
        ..MessageHead::default()
    }
}

fn verdict(sql: &str) -> Option<bool> {
    SqlFilter::parse(sql).map(|filter| filter.accepts(&message(), &|| Timestamp(1000)))
}

#[test]
fn sql_has_rabbitmqs_precedence_and_three_valued_logic() {
    let selecting = [
        "n = 1 + 2 * 3 - 1 AND n / 4 = [a b]]] AND -n % 4 = -2 AND 1.5E-1 < 1",
        "p.subject IN ('x', \"order\") AND p.message_id = 0x0AFF AND h.priority = 4 AND UTC() > 999",
        "name LIKE '_t''s%!%' ESCAPE '!' AND a.name NOT LIKE '%5'",
        "missing IS NULL AND (missing = 1 OR TRUE) AND NOT (missing = 1 AND FALSE) AND NOT name > 1",
    ];
    for sql in selecting {
        assert_eq!(verdict(sql), Some(true), "{sql}");
    }
    for sql in [
        "missing <> 1",
        "NOT missing = 1",
        "NOT n / 0 = 1",
        "missing NOT IN (1)",
        "n",
    ] {
        assert_eq!(verdict(sql), Some(false), "{sql}");
    }
    for sql in [
        "",
        "n = 1 and TRUE",
        "date = 1",
        "p.nothing = 1",
        "n BETWEEN 1 AND 2",
        "n = 1 = 1",
        "0xA = n",
        &"(".repeat(4000),
    ] {
        assert_eq!(verdict(sql), None, "{sql}");
    }
}

#[test]
fn only_valid_filters_take_effect() {
    let properties = |name, wanted| {
        Value::described(
            descriptor::PROPERTIES_FILTER,
            Value::map(Value::Symbol, [(name, Value::string(wanted))]),
        )
    };
    let sql = Value::described(descriptor::SQL_FILTER, Value::string("FALSE"));
    let set = [
        ("a", properties("subject", "&p:ord")),
        ("b", properties("subject", "&x")),
        ("c", properties("colour", "red")),
        ("sql-filter", sql),
    ];
    let filters = LinkFilters::parse(&Value::map(Value::Symbol, set));
    assert_eq!(
        (
            filters.accepted.len(),
            filters.accepts(&message(), &|| Timestamp(0))
        ),
        (1, true)
    );
    assert!(!filters.accepts(&MessageHead::default(), &|| Timestamp(0)));
}

#[test]
fn like_is_unknown_if_it_needs_too_many_comparisons_for_the_size_of_the_message() {
    let text = "a".repeat(100_000) + "b";
    let message = MessageHead {
        stored_bytes: text.len(),
        application: Value::map(Value::String, [("text", Value::String(text))]),
        ..MessageHead::default()
    };
    let selects = |sql: String| {
        SqlFilter::parse(&sql)
            .unwrap()
            .accepts(&message, &|| Timestamp(0))
    };
    let (short, long) = ("a".repeat(20), "a".repeat(4000));
    assert!(selects(format!("text LIKE '%{short}b'")));
    assert!(selects(format!("(text LIKE '%{long}b') IS NULL")));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default() })]

    #[test]
    fn expression_and_its_negation_never_both_select(sql in "((n|name|x|1|2\\.5|'%'|TRUE) (=|<|AND|OR|-|/|%|LIKE|IS NULL OR) ){0,4}n") {
        prop_assert_ne!((verdict(&sql), verdict(&format!("NOT ({sql})"))), (Some(true), Some(true)));
    }
}
