//! Limits for the requests to a service.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::time::Span;

/// Each proxy counts the requests that it gets itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RateLimit {
    /// For each IP address.
    pub per_client: Option<Rate>,
    /// For all callers together.
    pub per_service: Option<Rate>,
}

/// Written as `10/s`, `600/m` or `1000/h`. So many requests may come at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Rate {
    pub requests: NonZeroU32,
    period: Span,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "a rate is a number of requests in a second, minute or hour, such as 10/s, 600/m or 1000/h"
)]
pub struct RateError;

const UNITS: [(&str, Span); 3] =
    [("s", Span::secs(1)), ("m", Span::secs(60)), ("h", Span::secs(3_600))];

impl Rate {
    pub const fn period(&self) -> Span {
        self.period
    }
}

impl FromStr for Rate {
    type Err = RateError;

    fn from_str(text: &str) -> Result<Rate, RateError> {
        let (requests, unit) = text.split_once('/').ok_or(RateError)?;
        let (_, period) = *UNITS.iter().find(|(it, _)| *it == unit).ok_or(RateError)?;
        Ok(Rate { requests: requests.parse().map_err(|_| RateError)?, period })
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, _) = UNITS.iter().find(|(_, it)| *it == self.period).expect("it was parsed");
        write!(f, "{}/{unit}", self.requests)
    }
}

impl TryFrom<String> for Rate {
    type Error = RateError;

    fn try_from(text: String) -> Result<Rate, RateError> {
        text.parse()
    }
}

impl From<Rate> for String {
    fn from(rate: Rate) -> String {
        rate.to_string()
    }
}
