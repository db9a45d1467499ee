//! Domains with their certificates, and addresses that move between nodes.

use std::net::SocketAddr;

use conduct_model::SortedMap;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Domain {
    /// Such as `shop.example.com` or `*.example.com`.
    pub id: String,
    /// Where callers reach it. A port that differs between nodes is that of the node that answers.
    pub url: String,
    pub services: Vec<String>,
    /// Missing while there is no certificate.
    pub source: Option<CertificateSource>,
    /// The name of the authority that has signed the certificate.
    pub issuer: Option<String>,
    pub ends_at: Option<Timestamp>,
    /// It has the certificate that it should have, and that is valid.
    pub is_ready: bool,
    /// Why the last order has failed, or what it waits for.
    pub problem: Option<String>,
    /// No order is made before this time.
    pub retry_at: Option<Timestamp>,
}

/// Of several certificates for one name, the last in this list is served.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum CertificateSource {
    /// The cluster's own authority: for private names, and until another certificate has come.
    Cluster,
    Acme,
    /// An operator has set it.
    Own,
}

/// It has no `Debug`, so that no log line can show the key.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct OwnCertificate {
    /// With its chain, as PEM.
    pub certificate: String,
    /// As PEM.
    pub key: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct DomainAuthority {
    /// As PEM.
    pub certificate: String,
}

/// Where and how the cluster orders certificates. Responses have no keys and no values of variables.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct AcmeSettings {
    /// Missing: Let's Encrypt.
    pub directory: Option<String>,
    pub email: Option<String>,
    /// The root of the directory's own certificate as PEM, if the nodes do not know it.
    pub root: Option<String>,
    pub external_account: Option<ExternalAccount>,
    /// The DNS server that checks ask. Missing: that of the node.
    #[schema(value_type = Option<String>)]
    pub resolver: Option<SocketAddr>,
    /// Order also when a name does not seem to lead to the cluster.
    pub skips_check: bool,
    pub dns: Option<DnsProvider>,
    /// How long a new record needs to reach all servers of its zone.
    pub dns_wait_ms: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ExternalAccount {
    pub id: String,
    /// As Base64.
    pub key: String,
}

/// What writes the records for DNS-01.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", tag = "type")]
pub enum DnsProvider {
    Rfc2136 {
        /// `HOST:PORT`.
        server: String,
        key_name: String,
        /// Such as `hmac-sha256`.
        algorithm: String,
        /// As Base64.
        secret: String,
    },
    /// The program `lego` makes the order, with one of its providers.
    Lego {
        provider: String,
        #[schema(value_type = BTreeMap<String, String>)]
        environment: SortedMap<String, String>,
    },
    /// A program on the core nodes, called with `present` or `cleanup`, the name and the value.
    Hook {
        program: String,
        #[schema(value_type = BTreeMap<String, String>)]
        environment: SortedMap<String, String>,
    },
}

/// An address that one node at a time holds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct FloatingAddress {
    /// The IP address.
    pub id: String,
    /// Missing: the one in whose network the address is, or else that of the node's own address.
    pub interface: Option<String>,
    /// A program that a node runs when it has become the holder.
    pub hook: Option<String>,
    /// The host of the node that has it now.
    pub holder: Option<String>,
    /// Why nodes cannot hold it, and why the hook has failed.
    pub problems: Vec<String>,
}
