//! Tests of filter policies.

use serde_json::json;

use super::*;
use leveret_amqp::attributes::Attribute;

fn attributes(all: &[(&str, &str, &str)]) -> Attributes {
    let one = |(name, kind, value): &(&str, &str, &str)| {
        let attribute = Attribute {
            kind: (*kind).to_owned(),
            binary: *kind == "Binary",
            value: value.as_bytes().to_vec(),
        };
        ((*name).to_owned(), attribute)
    };
    all.iter().map(one).collect()
}

fn accepts(policy: Value, sent: &[(&str, &str, &str)]) -> bool {
    let policy = FilterPolicy::read(&policy.to_string(), false).unwrap();
    policy.accepts(|| attributes(sent), b"")
}

#[test]
fn every_key_must_match_one_of_its_conditions() {
    let shop = [
        ("store", "String", "example_corp"),
        ("event", "String", "order_cancelled"),
        ("interests", "String.Array", "[\"rugby\", \"football\", 3]"),
        ("price", "Number", "100.50"),
        ("count", "Number.int", "3"),
        ("ip", "String", "10.0.0.7"),
        ("bytes", "Binary", "x"),
    ];
    for (policy, expected) in [
        (json!({}), true),
        (json!({"store": ["example_corp"]}), true),
        (
            json!({"store": ["other", "example_corp"], "event": ["x"]}),
            false,
        ),
        (
            json!({"store": [{"prefix": "example"}], "event": [{"suffix": "led"}]}),
            true,
        ),
        (
            json!({"store": [{"equals-ignore-case": "EXAMPLE_Corp"}]}),
            true,
        ),
        (json!({"store": [{"wildcard": "ex*_c*p"}]}), true),
        (json!({"store": [{"wildcard": "ex*x"}]}), false),
        (json!({"store": [{"anything-but": ["other"]}]}), true),
        (
            json!({"store": [{"anything-but": {"prefix": "ex"}}]}),
            false,
        ),
        (json!({"none": [{"anything-but": ["other"]}]}), false),
        (json!({"interests": ["rugby"]}), true),
        (json!({"interests": [3]}), true),
        (json!({"interests": ["baseball", {"exists": false}]}), false),
        (json!({"interests": [{"anything-but": ["rugby"]}]}), true),
        (json!({"price": [100.5]}), true),
        (json!({"count": [3]}), true),
        (json!({"price": ["100.50"]}), false),
        (json!({"price": [{"numeric": [">", 0, "<=", 100.5]}]}), true),
        (json!({"price": [{"numeric": ["<", 100.5]}]}), false),
        (json!({"ip": [{"cidr": "10.0.0.0/8"}]}), true),
        (
            json!({"none": [{"exists": false}], "store": [{"exists": true}]}),
            true,
        ),
        (json!({"bytes": [{"exists": true}]}), false),
        (
            json!({"$or": [{"store": ["x"]}, {"price": [{"numeric": ["=", 100.5]}]}]}),
            true,
        ),
        (json!({"$or": [{"store": ["x"]}, {"price": [1]}]}), false),
    ] {
        assert_eq!(accepts(policy.clone(), &shop), expected, "{policy}");
    }
}

#[test]
fn body_policy_matches_nested_fields() {
    let body = json!({"order": {"items": [{"sku": "a", "n": 1}, {"sku": "b", "n": 2}], "paid": true}, "note": null,
        "shop.name": "x", "empty": ""});
    for (policy, expected) in [
        (json!({"order": {"items": {"sku": ["b"]}}}), true),
        (json!({"order": {"items": {"sku": ["a"], "n": [2]}}}), false),
        (json!({"order": {"paid": [true]}, "note": [null]}), true),
        (json!({"order": {"refund": [{"exists": false}]}}), true),
        (json!({"customer": {"id": [{"exists": false}]}}), true),
        (json!({"customer": {"id": [1]}}), false),
        (
            json!({"order.items.sku": ["b"], "order.paid": [true]}),
            true,
        ),
        (json!({"order.items.sku": ["c"]}), false),
        (json!({"shop": {"name": ["x"]}}), true),
        (json!({"shop.name": [{"exists": true}]}), true),
        (json!({"shop": {"name": [{"exists": false}]}}), false),
        (json!({"note": [{"exists": true}]}), false),
        (json!({"empty": [{"exists": true}]}), false),
        (json!({"order": [{"exists": true}]}), false),
    ] {
        let read = FilterPolicy::read(&policy.to_string(), true).unwrap();
        let sent = body.to_string();
        assert_eq!(
            read.accepts(Attributes::new, sent.as_bytes()),
            expected,
            "{policy}"
        );
        assert!(!read.accepts(Attributes::new, b"no JSON"));
    }
}

#[test]
fn invalid_policy_is_refused_with_a_reason() {
    let many: Vec<u32> = (0..151).collect();
    for (policy, reason) in [
        (json!([]), "failed to parse"),
        (json!({"a": "b"}), "must be an object or an array"),
        (json!({"a": {"b": ["c"]}}), "does not support nested"),
        (json!({"a": many}), "too complex"),
        (json!({"a": []}), "Empty arrays"),
        (json!({"a": [["b"]]}), "Match value must be"),
        (json!({"a": [{"exists": null}]}), "either true or false"),
        (
            json!({"a": [{"like": "b"}]}),
            "Unrecognized match type like",
        ),
        (json!({"a": [1_000_000_001]}), "between"),
        (
            json!({"a": [{"numeric": []}]}),
            "Invalid member in numeric match: ]",
        ),
        (
            json!({"a": [{"numeric": ["<", "1"]}]}),
            "Value of < must be numeric",
        ),
        (
            json!({"a": [{"numeric": ["<", 20, ">", 1]}]}),
            "Too many elements",
        ),
        (
            json!({"a": [{"numeric": [">", 20, ">", 1]}]}),
            "Bad numeric range operator: >",
        ),
        (
            json!({"a": [{"numeric": [">", 20, "<", 1]}]}),
            "Bottom must be less",
        ),
        (json!({"a": [{"cidr": "10"}]}), "Malformed"),
        (
            json!({"a": [], "b": [], "c": [], "d": [], "e": [], "f": []}),
            "more than 5 keys",
        ),
    ] {
        let read = FilterPolicy::check(&policy.to_string(), false);
        assert!(
            read.clone()
                .is_err_and(|error| error.to_string().contains(reason)),
            "{policy}: {read:?}"
        );
    }
    // 3 x 4 x 2 x 3 x 3 combinations.
    let nested = json!({"a": {"b": {"c": [1, 2, 3, 4]}}, "d": {"e": [1, 2, 3]}, "f": [1, 2, 3]});
    assert!(FilterPolicy::check(&nested.to_string(), true).is_err());
}

#[test]
fn message_without_attributes_matches_no_condition() {
    assert!(!accepts(json!({"shop": [{"exists": false}]}), &[]));
}

#[test]
fn branches_of_or_add_up_and_are_no_level_of_nesting() {
    let two = ["a", "b"];
    for (policy, expected) in [
        (json!({"$or": [{"x": two}, {"y": two}, {"z": two}]}), 6),
        (
            json!({"v": ["a"], "$or": [{"w": two}, {"x": ["a"], "$or": [{"y": two}, {"z": [1, 2, 3]}]}]}),
            7,
        ),
        (
            json!({"$or": [{"v": two}, {"w": two}], "in": {"x": ["a"], "$or": [{"y": ["a"]}, {"z": ["a"]}]}}),
            32,
        ),
    ] {
        let read = FilterPolicy::read(&policy.to_string(), true).unwrap();
        assert_eq!(combinations(&read.rules, 1), Ok(expected), "{policy}");
    }
}

#[test]
fn stored_policy_with_an_empty_list_still_filters() {
    let policy = json!({"$or": [{"a": []}, {"b": ["1"]}]});
    assert!(accepts(policy, &[("b", "String", "1")]));
}

#[test]
fn long_exclusion_list_is_accepted_and_takes_few_comparisons() {
    let values = (0..10_000).flat_map(|number| [json!(number), json!(format!("id {number}"))]);
    let text = json!({"a": [{"anything-but": values.collect::<Vec<_>>()}]}).to_string();
    assert_eq!(FilterPolicy::check(&text, true), Ok(()));
    let policy = FilterPolicy::read(&text, true).unwrap();
    assert!(count_comparisons(&policy.rules) < 20);
    for (value, expected) in [
        (json!(9999), false),
        (json!(7.000_001), false),
        (json!(-0.0), false),
        (json!("id 9999"), false),
        (json!(7.5), true),
        (json!(1e300), true),
        (json!("7"), true),
        (json!([1, "id 10000"]), true),
    ] {
        let body = json!({"a": value}).to_string();
        let accepted = policy.accepts(Attributes::new, body.as_bytes());
        assert_eq!(accepted, expected, "{body}");
    }
}

#[test]
fn exclusions_that_cannot_be_looked_up_are_limited() {
    let policy = |count| json!({"a": [{"anything-but": vec![json!({"prefix": "x"}); count]}]});
    assert!(FilterPolicy::check(&policy(4999).to_string(), true).is_ok());
    assert!(FilterPolicy::check(&policy(5000).to_string(), true).is_err());
}

#[test]
fn body_or_list_with_a_million_values_is_filtered() {
    let policy = json!({"a": [7]}).to_string();
    let [by_attributes, by_body] =
        [false, true].map(|scope| FilterPolicy::read(&policy, scope).unwrap());
    for (last, expected) in [(7, true), (8, false)] {
        let list = format!("[{}{last}]", "{},".repeat(1_000_000));
        let body = format!(r#"{{"b": {list}, "a": {list}}}"#);
        assert_eq!(by_body.accepts(Attributes::new, body.as_bytes()), expected);
        let sent = || attributes(&[("a", "String.Array", &list)]);
        assert_eq!(by_attributes.accepts(sent, b""), expected);
    }
}

#[test]
fn body_that_is_nested_too_deeply_or_ends_early_matches_nothing() {
    let policy = FilterPolicy::read(r#"{"a": [7]}"#, true).unwrap();
    let nested = |depth| format!(r#"{{"a": {}7{}}}"#, "[".repeat(depth), "]".repeat(depth));
    for (body, expected) in [
        (nested(100), true),
        (nested(100_000), false),
        (r#"[{"a": 7}, "#.to_owned(), false),
    ] {
        assert_eq!(policy.accepts(Attributes::new, body.as_bytes()), expected);
    }
}
