//! Decides which requests reach which instances.
//!
//! A bundle declares in its ACLs which requests its endpoints answer. [`RoutingTable::new`] sorts the
//! rules of all bundles into one table and settles what two bundles claim ([`Clash`]).
//! [`TableSources`] keeps a table current, part by part. Both proxies follow this table:
//! the ingress searches it with a [`Router`], and HAProxy gets a configuration that is generated from it.

mod balance;
mod limits;
mod paths;
mod router;
mod sources;
mod table;

pub use balance::{Candidate, balance};
pub use limits::{Limiter, network_of};
pub use router::{RouteError, RouteMatch, Router};
pub use sources::TableSources;
pub use table::{
    Clash, EndpointId, ExposedEndpoint, HttpRoute, Precedence, RequestPattern, RoutingTable, Share,
    TcpRoute, fixed_beginning, shadows,
};
