//! URL paths of the control API. Clients and the server's router share these constants, so they
//! cannot drift apart. Braces mark path parameters.

pub const READY: &str = "/readyz";

pub const BUNDLES: &str = "/v2/bundles";
pub const BUNDLE_CHANGES: &str = "/v2/bundles/events";
pub const BUNDLE: &str = "/v2/bundles/{bundle}";
pub const BUNDLE_LOGS: &str = "/v2/bundles/{bundle}/logs";
pub const BUNDLE_EVENTS: &str = "/v2/bundles/{bundle}/events";

pub const SPECS: &str = "/v2/specs";
pub const SPEC: &str = "/v2/specs/{spec}";
pub const SPEC_ARCHIVE: &str = "/v2/specs/{spec}/archive";
pub const SPEC_CONFIGURATION: &str = "/v2/specs/{spec}/configuration";
pub const SPEC_WHY: &str = "/v2/specs/{spec}/why";
pub const SESSION: &str = "/v2/specs/{spec}/session";
pub const SPEC_UNPACK: &str = "/v2/specs/{spec}/unpack";
pub const IMAGES: &str = "/v2/images";
pub const IMAGE_PART: &str = "/v2/image-part";
pub const LAYERS: &str = "/v2/layers";
pub const NODE_PATHS: &str = "/v2/node-paths";
pub const DISKS: &str = "/v2/disks";
pub const USAGE: &str = "/v2/usage";

pub const AUDIT: &str = "/v2/audit";

pub const STATE: &str = "/v2/state";
pub const STATE_SNAPSHOTS: &str = "/v2/state/snapshots";
pub const STATE_SNAPSHOT: &str = "/v2/state/snapshots/{time}";
pub const BACKUP: &str = "/v2/backup";
pub const OFFSITE: &str = "/v2/offsite-backup";
pub const OFFSITE_DOWNLOAD: &str = "/v2/offsite-backup/download";
pub const RECOVERY_KEY: &str = "/v2/recovery-key";
pub const ARCHIVE: &str = "/v2/archives/{digest}";
pub const RESTORE: &str = "/v2/restore";
pub const RESTORE_AUDIT: &str = "/v2/restore/audit";

pub const EVENTS: &str = "/v2/events";
pub const EVENT_STREAM: &str = "/v2/events/stream";

pub const MEMBERS: &str = "/v2/members";
pub const DRAIN: &str = "/v2/members/{member}/drain";
pub const REBOOT: &str = "/v2/members/{member}/reboot";
pub const REVOCATION: &str = "/v2/members/{member}/revocation";
pub const VERSIONS: &str = "/v2/versions";
pub const VERSION: &str = "/v2/members/{member}/version";
pub const UPGRADE: &str = "/v2/members/{member}/upgrade";
pub const VOTERS: &str = "/v2/voters";
pub const SURVEY: &str = "/v2/recovery/survey";
pub const LATE_CHANGES: &str = "/v2/recovery/late-changes";
pub const AGENTS: &str = "/v2/agents";

pub const ROUTES: &str = "/v2/routes";
pub const ROUTE_CHANGES: &str = "/v2/routes/events";
pub const PROXY: &str = "/v2/proxies/{proxy}";

pub const SNAPSHOTS: &str = "/v2/snapshots/{*volume}";

pub const TOKENS: &str = "/v2/tokens";
pub const TOKEN: &str = "/v2/tokens/{token}";
pub const OIDC_RULES: &str = "/v2/oidc/rules";
pub const OIDC_RULE: &str = "/v2/oidc/rules/{name}";
pub const CI_LOGIN: &str = "/v2/oidc/ci/login";
pub const SSO: &str = "/v2/oidc/sso";
pub const SSO_START: &str = "/v2/oidc/sso/start";
pub const SSO_LOGIN: &str = "/v2/oidc/sso/login";
pub const JOIN_TOKENS: &str = "/v2/join-tokens";
pub const JOIN_TOKEN: &str = "/v2/join-tokens/{name}";
pub const KEYS: &str = "/v2/keys";
pub const KEY_ROTATION: &str = "/v2/keys/rotation";
/// Endpoint that returns the client's permissions.
pub const ACCESS: &str = "/v2/access";

pub const SECRETS: &str = "/v2/secrets";
pub const SECRET: &str = "/v2/secrets/{*secret}";

pub const QUOTAS: &str = "/v2/quotas";
pub const QUOTA: &str = "/v2/quotas/{name}";

pub const DOMAINS: &str = "/v2/domains";
pub const DOMAIN: &str = "/v2/domains/{name}";
pub const DOMAIN_RETRY: &str = "/v2/domains/{name}/retry";
pub const DOMAIN_CA: &str = "/v2/domain-ca";
pub const DNS_FAILOVERS: &str = "/v2/dns-failover";
pub const DNS_FAILOVER: &str = "/v2/dns-failover/{name}";
pub const DOMAIN_AGENT: &str = "/v2/domain-agents/{node}";
pub const ACME: &str = "/v2/acme";
pub const FLOATING_IPS: &str = "/v2/floating-ips";
pub const FLOATING_IP: &str = "/v2/floating-ips/{address}";

pub const NETWORKS: &str = "/v2/networks";
pub const NETWORK: &str = "/v2/networks/{name}";
pub const NETWORK_CHECK: &str = "/v2/network-check";

pub const VOLUME_SYNC: &str = "/v2/volume-sync/{*volume}";
pub const VOLUME_EXPORT: &str = "/v2/volume-export/{*volume}";
pub const VOLUME_FAULT: &str = "/v2/volume-fault/{*volume}";
pub const VOLUME_IMPORT: &str = "/v2/volume-import/{*volume}";
pub const VOLUMES: &str = "/v2/volumes";
pub const VOLUME: &str = "/v2/volumes/{*volume}";

pub const PREVIEWS: &str = "/v2/previews";
pub const PREVIEW: &str = "/v2/previews/{project}";
pub const PREVIEW_SECRETS: &str = "/v2/previews/{project}/secrets";
pub const PREVIEW_SOURCES: &str = "/v2/previews/{project}/sources";
pub const PROJECTS: &str = "/v2/projects";
pub const PROJECT: &str = "/v2/projects/{project}";
pub const PROJECT_CHANGES: &str = "/v2/projects/{project}/changes";
pub const PROJECT_LOG_HISTORY: &str = "/v2/projects/{project}/log-history";
pub const PROJECT_ROLLOUT: &str = "/v2/projects/{project}/rollout";
pub const PROJECT_ROLLBACK: &str = "/v2/projects/{project}/rollback";

pub const ROLLOUTS: &str = "/v2/rollouts";
pub const ROLLOUT: &str = "/v2/rollouts/{rollout}";
pub const TRAFFIC: &str = "/v2/traffic";

pub const AUTOSCALINGS: &str = "/v2/autoscaling";
pub const SCHEDULES: &str = "/v2/schedules";
pub const SCHEDULE: &str = "/v2/schedules/{name}";

pub const TRIGGERS: &str = "/v2/triggers";
pub const TRIGGER: &str = "/v2/triggers/{*service}";
pub const HOOK: &str = "/v2/hooks/{*service}";
pub const LOG_TARGETS: &str = "/v2/log-targets";
pub const LOG_TARGET: &str = "/v2/log-targets/{name}";
pub const ALERTS: &str = "/v2/alerts";
pub const PROBLEMS: &str = "/v2/problems";
pub const NODE_LOSSES: &str = "/v2/node-losses";
pub const SCRAPE_TARGETS: &str = "/v2/prometheus/targets";
pub const SUPPORT_ARCHIVE: &str = "/v2/support-archive";
pub const CLUSTER_CA: &str = "/v2/ca";
pub const NOTIFIERS: &str = "/v2/notifiers";
pub const NOTIFIER: &str = "/v2/notifiers/{name}";
