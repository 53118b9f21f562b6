//! Logs, descriptors and the state directory neither stop the service nor leak.
