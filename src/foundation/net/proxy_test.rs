use super::*;
use proptest::prelude::*;

fn ends(from: &str, to: &str) -> ParseStep {
    ParseStep::Done(ProxyHeader::Addresses(
        from.parse().unwrap(),
        to.parse().unwrap(),
    ))
}

fn v2(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
    let mut bytes = V2_SIGNATURE.to_vec();
    bytes.extend([command, family]);
    bytes.extend(u16::try_from(rest.len()).unwrap().to_be_bytes());
    bytes.extend(rest);
    bytes
}

#[test]
fn v1_header_yields_both_addresses() {
    let known = ends("203.0.113.7:56324", "192.0.2.1:5672");
    let six = ends("[2001:db8::7]:1", "[::1]:5672");
    let cases: &[(&str, Result<ParseStep, &str>)] = &[
        ("PROXY TCP4 203.0.113.7 192.0.2.1 56324 5672\r\n", Ok(known)),
        ("PROXY TCP6 2001:db8::7 ::1 1 5672\r\n", Ok(six)),
        ("PROXY UNKNOWN\r\n", Ok(ParseStep::Done(ProxyHeader::Local))),
        (
            "PROXY UNKNOWN ff:: anything at all\r\n",
            Ok(ParseStep::Done(ProxyHeader::Local)),
        ),
        ("PROXY TCP4 203.0.113.7", Ok(ParseStep::NeedMore(1))),
        ("PRO", Ok(ParseStep::NeedMore(12))),
        (
            "PROXY TCP4 203.0.113.7 192.0.2.1 56324\r\n",
            Err("two ports"),
        ),
        (
            "PROXY TCP4 203.0.113.7 192.0.2.1 56324 5672 1\r\n",
            Err("two ports"),
        ),
        (
            "PROXY TCP4  203.0.113.7 192.0.2.1 1 2\r\n",
            Err("two ports"),
        ),
        ("PROXY TCP4 ::1 ::1 1 2\r\n", Err("an address")),
        ("PROXY TCP6 1.2.3.4 1.2.3.4 1 2\r\n", Err("an address")),
        ("PROXY TCP4 1.2.3.4 1.2.3.4 65536 2\r\n", Err("a port")),
        ("PROXY TCP4 1.2.3.4 1.2.3.4 01 2\r\n", Err("a port")),
        ("PROXY TCP4 1.2.3.4 1.2.3.4 +1 2\r\n", Err("a port")),
        ("PROXY UDP4 1.2.3.4 1.2.3.4 1 2\r\n", Err("is expected")),
        ("PROXYTCP4", Err("signature is missing")),
        ("AMQP\0\0\x09\x01", Err("signature is missing")),
    ];
    for (text, expected) in cases {
        match (parse(text.as_bytes()), expected) {
            (Ok(got), Ok(expected)) => assert_eq!(got, *expected, "{text}"),
            (Err(got), Err(expected)) => {
                assert!(got.to_string().contains(expected), "{text}: {got}")
            }
            (got, expected) => panic!("{text}: wanted {expected:?}, got {got:?}"),
        }
    }
    let endless = format!("PROXY UNKNOWN {}", "x".repeat(LINE_MAX));
    assert!(parse(endless.as_bytes()).is_err());
}

#[test]
fn v2_header_yields_both_addresses_and_skips_extra_fields() {
    let four = [203, 0, 113, 7, 192, 0, 2, 1, 0xdc, 0x04, 0x16, 0x28];
    let mut extra = four.to_vec();
    extra.extend([0x03, 0, 4, 1, 2, 3, 4]);
    let mut six = vec![0x20, 0x01, 0x0d, 0xb8];
    six.resize(15, 0);
    six.push(7);
    six.extend(Ipv6Addr::LOCALHOST.octets());
    six.extend([0, 1, 0x16, 0x28]);
    let known = ends("203.0.113.7:56324", "192.0.2.1:5672");
    let itself = ParseStep::Done(ProxyHeader::Local);
    let cases: &[(Vec<u8>, Result<ParseStep, &str>)] = &[
        (v2(0x21, 0x11, &four), Ok(known)),
        (v2(0x21, 0x11, &extra), Ok(known)),
        (
            v2(0x21, 0x21, &six),
            Ok(ends("[2001:db8::7]:1", "[::1]:5672")),
        ),
        (v2(0x20, 0x00, &[]), Ok(itself)),
        (v2(0x20, 0x11, &four), Ok(itself)),
        (v2(0x21, 0x00, &[]), Ok(itself)),
        (v2(0x21, 0x11, &four[..11]), Err("truncated")),
        (v2(0x21, 0x13, &four), Err("family")),
        (v2(0x22, 0x11, &four), Err("command")),
        (v2(0x11, 0x11, &four), Err("command")),
        (v2(0x21, 0x11, &[0; 5000]), Err("too long")),
        (
            v2(0x21, 0x11, &four)[..20].to_vec(),
            Ok(ParseStep::NeedMore(8)),
        ),
        (V2_SIGNATURE[..5].to_vec(), Ok(ParseStep::NeedMore(11))),
        (V2_SIGNATURE.to_vec(), Ok(ParseStep::NeedMore(4))),
    ];
    for (bytes, expected) in cases {
        match (parse(bytes), expected) {
            (Ok(got), Ok(expected)) => assert_eq!(got, *expected, "{bytes:?}"),
            (Err(got), Err(expected)) => {
                assert!(got.to_string().contains(expected), "{bytes:?}: {got}")
            }
            (got, expected) => panic!("{bytes:?}: wanted {expected:?}, got {got:?}"),
        }
    }
}

proptest! {
    #[test]
    fn addresses_round_trip_and_nothing_after_the_header_is_read(
        from in any::<(Ipv6Addr, u16)>(), to in any::<(Ipv6Addr, u16)>(),
        tail in prop::collection::vec(any::<u8>(), 0..64), binary in any::<bool>(), four in any::<bool>(),
    ) {
        let four = |(ip, port): (Ipv6Addr, u16)| {
            let octets = ip.octets();
            let v4 = IpAddr::V4(Ipv4Addr::new(octets[0], octets[1], octets[2], octets[3]));
            SocketAddr::new(if four { v4 } else { IpAddr::V6(ip) }, port)
        };
        let (from, to) = (four(from), four(to));
        let mut bytes = if binary {
            let mut rest = Vec::new();
            for end in [from, to] {
                match end.ip() {
                    IpAddr::V4(ip) => rest.extend(ip.octets()),
                    IpAddr::V6(ip) => rest.extend(ip.octets()),
                }
            }
            rest.extend(from.port().to_be_bytes());
            rest.extend(to.port().to_be_bytes());
            v2(0x21, if from.is_ipv4() { 0x11 } else { 0x21 }, &rest)
        } else {
            let kind = if from.is_ipv4() { "TCP4" } else { "TCP6" };
            format!("PROXY {kind} {} {} {} {}\r\n", from.ip(), to.ip(), from.port(), to.port()).into_bytes()
        };
        let header = bytes.len();
        bytes.extend(&tail);
        // Read only as many bytes as the parser requests.
        let mut read = V2_SIGNATURE.len();
        loop {
            prop_assert!(read <= header);
            match parse(&bytes[..read]).unwrap() {
                ParseStep::NeedMore(count) => read += count,
                ParseStep::Done(parsed) => {
                    prop_assert_eq!(parsed, ProxyHeader::Addresses(from, to));
                    prop_assert_eq!(read, header);
                    break;
                }
            }
        }
    }

    #[test]
    fn arbitrary_bytes_never_request_more_than_the_header_limit(bytes in prop::collection::vec(any::<u8>(), 0..300), line in any::<bool>()) {
        let mut all = if line { V1_PREFIX.to_vec() } else { V2_SIGNATURE.to_vec() };
        all.extend(bytes);
        if let Ok(ParseStep::NeedMore(count)) = parse(&all) {
            prop_assert!(count > 0 && all.len() + count <= HEADER_MAX);
        }
    }
}
