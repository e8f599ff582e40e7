//! Restricts the addresses that push deliveries may connect to.
//!
//! A user who subscribes an endpoint makes the broker connect to it, from inside a network that the user may have no access to. Public
//! addresses are therefore allowed, and any other only if the configuration lists the address, its network or its host name.
//!
//! The check applies to the resolved address that is actually connected to ([`super::client`]). Permission to subscribe is checked
//! elsewhere.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use leveret_base::network::Network;

/// An entry of `leveret.http.push.listed`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AllowedTarget {
    /// A host name, whatever it resolves to.
    Host(String),
    /// An address, or a network.
    Network(Network),
}

impl FromStr for AllowedTarget {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        if let Ok(network) = text.parse() {
            return Ok(Self::Network(network));
        }
        let plain = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        // A name whose last label starts with a digit is a malformed IP address.
        let last = text.rsplit('.').next().unwrap_or_default();
        let number = last.starts_with(|c: char| c.is_ascii_digit());
        match !text.is_empty() && text.chars().all(plain) && !number {
            true => Ok(Self::Host(text.to_ascii_lowercase())),
            false => Err(()),
        }
    }
}

/// The configured rules for the addresses that may be pushed to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressGuard {
    /// Targets that are allowed even if they are not public.
    pub listed: Vec<AllowedTarget>,
    /// Whether to refuse everything that is not listed, including public addresses.
    pub only_listed: bool,
}

/// Returns the kind of a non-public address, or `None` for a public one.
fn non_public_kind(address: IpAddr) -> Option<&'static str> {
    match address {
        IpAddr::V4(address) => non_public_kind_v4(address),
        IpAddr::V6(address) => non_public_kind_v6(address),
    }
}

fn non_public_kind_v4(address: Ipv4Addr) -> Option<&'static str> {
    let [a, b, c, _] = address.octets();
    match (a, b, c) {
        (0, ..) => Some("unspecified"),
        (127, ..) => Some("loopback"),
        (10, ..) | (172, 16..=31, _) | (192, 168, _) => Some("private"),
        // Includes the instance metadata services of cloud providers.
        (169, 254, _) => Some("link-local"),
        (100, 64..=127, _) => Some("a carrier-grade NAT address"),
        (224..=239, ..) => Some("multicast"),
        (192, 0, 0 | 2) | (198, 18 | 19, _) | (198, 51, 100) | (203, 0, 113) | (240.., ..) => {
            Some("reserved")
        }
        _ => None,
    }
}

fn non_public_kind_v6(address: Ipv6Addr) -> Option<&'static str> {
    if address.is_loopback() {
        return Some("loopback");
    }
    if address.is_unspecified() {
        return Some("unspecified");
    }
    match address.segments() {
        [0, 0, 0, 0, 0, 0xffff, ..] => Some("an IPv4 address embedded in IPv6"),
        [0xfc00..=0xfdff, ..] => Some("unique-local"),
        [0xfe80..=0xfebf, ..] => Some("link-local"),
        [0xff00..=0xffff, ..] => Some("multicast"),
        // 6to4 and Teredo, which lead to IPv4 addresses, and the documentation range.
        [0x2002, ..] | [0x2001, 0 | 0xdb8, ..] => Some("reserved"),
        // Global unicast.
        [0x2000..=0x3fff, ..] => None,
        _ => Some("reserved"),
    }
}

/// The reason why nothing is pushed to a host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressRefused {
    /// The address is not allowed.
    #[error(
        "{address} is {kind}: nothing is pushed there unless it is in leveret.http.push.listed"
    )]
    Address {
        /// The address.
        address: IpAddr,
        /// Its kind, such as `private`.
        kind: &'static str,
    },
    /// Only listed hosts are allowed, and this one is not listed.
    #[error("nothing is pushed to {0}: it is not in leveret.http.push.listed")]
    Host(String),
}

impl AddressGuard {
    fn lists_host(&self, host: &str) -> bool {
        let named = |target: &AllowedTarget| matches!(target, AllowedTarget::Host(name) if host.eq_ignore_ascii_case(name));
        self.listed.iter().any(named)
    }

    fn lists_address(&self, address: IpAddr) -> bool {
        let within = |target: &AllowedTarget| matches!(target, AllowedTarget::Network(network) if network.contains(address));
        self.listed.iter().any(within)
    }

    /// Checks whether `address`, which `host` resolved to, may be connected to.
    ///
    /// # Errors
    /// The reason why the address is refused.
    pub fn check(&self, host: &str, address: IpAddr) -> Result<(), AddressRefused> {
        if self.lists_host(host) || self.lists_address(address) {
            return Ok(());
        }
        let reason = match non_public_kind(address) {
            Some(reason) => reason,
            None if self.only_listed => "not listed",
            None => return Ok(()),
        };
        Err(AddressRefused::Address {
            address,
            kind: reason,
        })
    }

    /// Checks a host before it is resolved. Refuses IP literals and `localhost` names that are not allowed, and with `only_listed` any name
    /// that no listed entry could cover.
    ///
    /// # Errors
    /// The reason why the host is refused.
    pub fn check_name(&self, host: &str) -> Result<(), AddressRefused> {
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        if let Ok(address) = bare.parse() {
            return self.check(host, address);
        }
        let lower = host.trim_end_matches('.').to_ascii_lowercase();
        if lower == "localhost" || lower.ends_with(".localhost") {
            return self.check(host, Ipv4Addr::LOCALHOST.into());
        }
        let networks = self.listed.iter();
        let networks = networks.filter(|target| matches!(target, AllowedTarget::Network(_)));
        match self.only_listed && !self.lists_host(host) && networks.count() == 0 {
            true => Err(AddressRefused::Host(host.to_owned())),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn guard(listed: &[&str], only_listed: bool) -> AddressGuard {
        AddressGuard {
            listed: listed
                .iter()
                .map(|target| target.parse().unwrap())
                .collect(),
            only_listed,
        }
    }

    #[test]
    fn only_public_addresses_are_allowed_by_default() {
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
            let refused = AddressGuard::default().check("example.com", address);
            assert!(refused.unwrap_err().to_string().contains(inner), "{inner}");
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
            assert_eq!(
                AddressGuard::default().check("example.com", address),
                Ok(())
            );
            assert!(guard(&[], true).check("example.com", address).is_err());
            assert_eq!(guard(&[public], true).check("x", address), Ok(()));
        }
    }

    #[test]
    fn listed_hosts_and_networks_are_allowed() {
        let inner: IpAddr = "10.1.2.3".parse().unwrap();
        assert!(
            guard(&["10.1.2.4", "10.2.0.0/16", "other"], false)
                .check("hooks", inner)
                .is_err()
        );
        assert_eq!(guard(&["10.1.0.0/16"], false).check("hooks", inner), Ok(()));
        assert_eq!(guard(&["Hooks"], false).check("hooks", inner), Ok(()));
        // An IPv4 network does not cover the IPv4-mapped form of its addresses.
        let mapped = "::ffff:10.1.2.3".parse().unwrap();
        assert!(
            guard(&["10.1.0.0/16"], false)
                .check("hooks", mapped)
                .is_err()
        );
        for wrong in ["", "10.0.0.0/40", "10.0.0", "a b", "http://x", "a/8"] {
            assert!(wrong.parse::<AllowedTarget>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn check_name_refuses_without_resolving() {
        for inner in [
            "127.0.0.1",
            "[::1]",
            "localhost",
            "LOCALHOST.",
            "a.localhost",
        ] {
            assert!(
                AddressGuard::default().check_name(inner).is_err(),
                "{inner}"
            );
            assert_eq!(
                guard(&["127.0.0.0/8", "::1"], false).check_name(inner),
                Ok(())
            );
        }
        assert_eq!(AddressGuard::default().check_name("example.com"), Ok(()));
        assert!(guard(&["hooks"], true).check_name("example.com").is_err());
        assert_eq!(guard(&["hooks"], true).check_name("hooks"), Ok(()));
        // The name may resolve to an address in the listed network.
        assert_eq!(
            guard(&["10.0.0.0/8"], true).check_name("example.com"),
            Ok(())
        );
    }
}
