//! Where a push may go.
//!
//! Need: who may subscribe an endpoint makes the broker connect to it, from inside a network that this user may not be in. Shape:
//! public addresses may be reached; every other one only if the configuration lists it, its network, or the host by name.
//! Invariant: what decides is the address that is connected to, after the name was looked up ([`super::client`]).
//! Not here: who may subscribe.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use leveret_base::network::Network;

/// What the configuration lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// A host by its name, whatever its addresses are.
    Host(String),
    /// An address, or a network.
    Network(Network),
}

impl FromStr for Place {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        if let Ok(network) = text.parse() {
            return Ok(Self::Network(network));
        }
        let plain = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        // What ends in a number is an address that is written wrongly.
        let last = text.rsplit('.').next().unwrap_or_default();
        let number = last.starts_with(|c: char| c.is_ascii_digit());
        match !text.is_empty() && text.chars().all(plain) && !number {
            true => Ok(Self::Host(text.to_ascii_lowercase())),
            false => Err(()),
        }
    }
}

/// See the module's head.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Guard {
    /// May be reached whatever they are.
    pub listed: Vec<Place>,
    /// Nothing else may be, public addresses neither.
    pub only_listed: bool,
}

/// Why an address is not for everybody; `None` if it is.
fn special(address: IpAddr) -> Option<&'static str> {
    match address {
        IpAddr::V4(address) => special_v4(address),
        IpAddr::V6(address) => special_v6(address),
    }
}

fn special_v4(address: Ipv4Addr) -> Option<&'static str> {
    let [a, b, c, _] = address.octets();
    match (a, b, c) {
        (0, ..) => Some("unspecified"),
        (127, ..) => Some("loopback"),
        (10, ..) | (172, 16..=31, _) | (192, 168, _) => Some("private"),
        // Where clouds tell what a machine may do.
        (169, 254, _) => Some("link-local"),
        (100, 64..=127, _) => Some("shared by a provider's customers"),
        (224..=239, ..) => Some("multicast"),
        (192, 0, 0 | 2) | (198, 18 | 19, _) | (198, 51, 100) | (203, 0, 113) | (240.., ..) => {
            Some("reserved")
        }
        _ => None,
    }
}

fn special_v6(address: Ipv6Addr) -> Option<&'static str> {
    if address.is_loopback() {
        return Some("loopback");
    }
    if address.is_unspecified() {
        return Some("unspecified");
    }
    match address.segments() {
        [0, 0, 0, 0, 0, 0xffff, ..] => Some("one of IPv4 in the form of IPv6"),
        [0xfc00..=0xfdff, ..] => Some("unique-local"),
        [0xfe80..=0xfebf, ..] => Some("link-local"),
        [0xff00..=0xffff, ..] => Some("multicast"),
        // Ways to addresses of IPv4: translation, 6to4, Teredo; and documentation.
        [0x2002, ..] | [0x2001, 0 | 0xdb8, ..] => Some("reserved"),
        // What the internet has given out.
        [0x2000..=0x3fff, ..] => None,
        _ => Some("reserved"),
    }
}

impl Guard {
    fn names(&self, host: &str) -> bool {
        let named =
            |place: &Place| matches!(place, Place::Host(name) if host.eq_ignore_ascii_case(name));
        self.listed.iter().any(named)
    }

    fn contains(&self, address: IpAddr) -> bool {
        let within =
            |place: &Place| matches!(place, Place::Network(network) if network.contains(address));
        self.listed.iter().any(within)
    }

    /// Whether `address` may be connected to, to which the name `host` has led.
    ///
    /// # Errors
    /// Why not.
    pub fn check(&self, host: &str, address: IpAddr) -> Result<(), String> {
        if self.names(host) || self.contains(address) {
            return Ok(());
        }
        let why = match special(address) {
            Some(why) => why,
            None if self.only_listed => "not listed",
            None => return Ok(()),
        };
        Err(format!(
            "{address} is {why}: nothing is pushed there unless leveret.http.push.listed names it"
        ))
    }

    /// What is known of a host before its name is looked up: refuses addresses, names that are never anything but this machine,
    /// and all names if nothing that is listed could be theirs.
    ///
    /// # Errors
    /// Why not.
    pub fn check_name(&self, host: &str) -> Result<(), String> {
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        if let Ok(address) = bare.parse() {
            return self.check(host, address);
        }
        let lower = host.trim_end_matches('.').to_ascii_lowercase();
        if lower == "localhost" || lower.ends_with(".localhost") {
            return self.check(host, Ipv4Addr::LOCALHOST.into());
        }
        let networks = self.listed.iter();
        let networks = networks.filter(|place| matches!(place, Place::Network(_)));
        match self.only_listed && !self.names(host) && networks.count() == 0 {
            true => Err(format!(
                "nothing is pushed to {host}: leveret.http.push.listed does not name it"
            )),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn guard(listed: &[&str], only_listed: bool) -> Guard {
        Guard {
            listed: listed.iter().map(|place| place.parse().unwrap()).collect(),
            only_listed,
        }
    }

    #[test]
    fn only_public_addresses_are_for_everybody() {
        for inner in [
            "0.0.0.0",
            "0.1.2.3",
            "10.0.0.1",
            "100.64.0.1",
            "127.0.0.1",
            "127.255.0.1",
            "169.254.169.254",
            "172.16.0.1",
            "172.31.255.255",
            "192.0.0.170",
            "192.0.2.1",
            "192.168.0.1",
            "198.18.0.1",
            "198.51.100.1",
            "203.0.113.1",
            "224.0.0.1",
            "239.255.255.255",
            "240.0.0.1",
            "255.255.255.255",
            "::",
            "::1",
            "::7f00:1",
            "::ffff:127.0.0.1",
            "::ffff:8.8.8.8",
            "64:ff9b::a00:1",
            "100::1",
            "2001::1",
            "2001:db8::1",
            "2002:7f00:1::",
            "fc00::1",
            "fd00:ec2::254",
            "fe80::1",
            "fec0::1",
            "ff02::1",
        ] {
            let address: IpAddr = inner.parse().unwrap();
            let refused = Guard::default().check("example.com", address);
            assert!(refused.unwrap_err().contains(inner), "{inner}");
        }
        for public in [
            "1.1.1.1",
            "100.63.0.1",
            "172.32.0.1",
            "192.0.1.1",
            "223.255.255.255",
            "2600::1",
            "2a00:1450::1",
        ] {
            let address: IpAddr = public.parse().unwrap();
            assert_eq!(Guard::default().check("example.com", address), Ok(()));
            assert!(guard(&[], true).check("example.com", address).is_err());
            assert_eq!(guard(&[public], true).check("x", address), Ok(()));
        }
    }

    #[test]
    fn what_is_listed_may_be_reached() {
        let inner: IpAddr = "10.1.2.3".parse().unwrap();
        assert!(
            guard(&["10.1.2.4", "10.2.0.0/16", "other"], false)
                .check("hooks", inner)
                .is_err()
        );
        assert_eq!(guard(&["10.1.0.0/16"], false).check("hooks", inner), Ok(()));
        assert_eq!(guard(&["Hooks"], false).check("hooks", inner), Ok(()));
        // A network of IPv4 says nothing of the same addresses in another form.
        let mapped = "::ffff:10.1.2.3".parse().unwrap();
        assert!(
            guard(&["10.1.0.0/16"], false)
                .check("hooks", mapped)
                .is_err()
        );
        for wrong in ["", "10.0.0.0/40", "10.0.0", "a b", "http://x", "a/8"] {
            assert!(wrong.parse::<Place>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn what_a_name_says_by_itself_is_known_at_once() {
        for inner in [
            "127.0.0.1",
            "[::1]",
            "localhost",
            "LOCALHOST.",
            "a.localhost",
        ] {
            assert!(Guard::default().check_name(inner).is_err(), "{inner}");
            assert_eq!(
                guard(&["127.0.0.0/8", "::1"], false).check_name(inner),
                Ok(())
            );
        }
        assert_eq!(Guard::default().check_name("example.com"), Ok(()));
        assert!(guard(&["hooks"], true).check_name("example.com").is_err());
        assert_eq!(guard(&["hooks"], true).check_name("hooks"), Ok(()));
        // Its address may be in there.
        assert_eq!(
            guard(&["10.0.0.0/8"], true).check_name("example.com"),
            Ok(())
        );
    }
}
