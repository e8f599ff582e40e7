//! Outages of several nodes in clusters of more than three.
