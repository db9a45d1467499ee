//! API types for domains, TLS certificates and floating IPs.

use std::net::{IpAddr, SocketAddr};

use conduct_model::SortedMap;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Domain {
    /// Domain name, such as `shop.example.com` or `*.example.com`.
    pub id: String,
    /// URL at which clients reach the domain. If ports differ between nodes, the responding node's
    /// port is used.
    pub url: String,
    pub services: Vec<String>,
    /// Where the certificate comes from: the internal CA, ACME or an upload. Not set until the
    /// domain has a certificate.
    pub source: Option<CertificateSource>,
    /// Name of the CA that signed the certificate.
    pub issuer: Option<String>,
    pub expires_at: Option<Timestamp>,
    /// Whether the domain has a valid certificate from the intended issuer, as opposed to a
    /// temporary fallback.
    pub is_ready: bool,
    /// The reason why the last certificate request failed or is still pending.
    pub problem: Option<String>,
    /// Earliest time of the next certificate request.
    pub retry_at: Option<Timestamp>,
}

/// Origin of a domain certificate, in ascending order of precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum CertificateSource {
    /// Issued by the cluster's internal CA. Used for private names, and as a fallback until another
    /// certificate is available.
    Cluster,
    Acme,
    /// The certificate was uploaded by an operator.
    Own,
}

/// A certificate and private key uploaded by an operator. Does not implement `Debug`, to keep the
/// key out of logs.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct CustomCertificate {
    /// PEM-encoded certificate chain.
    pub certificate: String,
    /// PEM-encoded private key.
    pub key: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct DomainCa {
    /// PEM-encoded CA certificate.
    pub certificate: String,
}

/// ACME settings for requesting certificates. Responses omit keys and the values of environment
/// variables.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct AcmeSettings {
    /// ACME directory URL. Defaults to Let's Encrypt.
    pub directory: Option<String>,
    pub email: Option<String>,
    /// PEM-encoded root certificate of the ACME server, if the nodes do not already trust it.
    pub root: Option<String>,
    pub external_account: Option<ExternalAccount>,
    /// DNS server used to check that domains resolve to the cluster. Defaults to the node's
    /// resolver.
    #[schema(value_type = Option<String>)]
    pub resolver: Option<SocketAddr>,
    /// Whether to request a certificate even if the domain does not appear to resolve to the
    /// cluster.
    pub skips_check: bool,
    pub dns: Option<DnsProvider>,
    /// Time to wait for a new DNS record to propagate to all of the zone's name servers.
    pub dns_wait_ms: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ExternalAccount {
    pub id: String,
    /// Base64-encoded HMAC key for external account binding.
    pub key: String,
}

/// The provider that creates DNS records for DNS-01 challenges.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", tag = "type")]
pub enum DnsProvider {
    Rfc2136 {
        /// DNS server address, as `HOST:PORT`.
        server: String,
        key_name: String,
        /// TSIG algorithm, such as `hmac-sha256`.
        algorithm: String,
        /// Base64-encoded TSIG secret.
        secret: String,
    },
    /// Delegates the certificate request to `lego` and one of its DNS providers.
    Lego {
        provider: String,
        #[schema(value_type = BTreeMap<String, String>)]
        environment: SortedMap<String, String>,
    },
    /// Manages DNS-01 challenge records by running an executable on a core node. Its arguments are
    /// `present` or `cleanup`, the record name and the record value.
    Hook {
        program: String,
        #[schema(value_type = BTreeMap<String, String>)]
        environment: SortedMap<String, String>,
    },
}

/// A floating IP, which is assigned to one node at a time.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct FloatingIpInfo {
    /// The IP address.
    pub id: String,
    /// Network interface to add the IP to. Defaults to the interface whose subnet contains the IP,
    /// or else the one with the node's own address.
    pub interface: Option<String>,
    /// Executable that a node runs after acquiring the floating IP.
    pub hook: Option<String>,
    /// Address of the node that currently holds the floating IP.
    pub holder: Option<String>,
    /// Errors that prevent nodes from holding the floating IP, and hook failures.
    pub problems: Vec<String>,
}

/// A domain whose address records list only the nodes that are serving.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DnsFailover {
    pub name: String,
    /// Maps each public address to the address of its node.
    #[schema(value_type = Object)]
    pub addresses: SortedMap<IpAddr, IpAddr>,
}
