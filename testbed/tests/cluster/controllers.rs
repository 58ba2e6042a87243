//! Controllers cause no outage.
