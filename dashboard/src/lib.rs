//! The web pages of a cluster.
