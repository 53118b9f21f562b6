//! The health state of LUNs.
