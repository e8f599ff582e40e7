//! X.509 version 1 certificates, and the log lines for refused certificates.
