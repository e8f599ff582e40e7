//! Admission, time limits and connection limits of the HTTP listeners.
