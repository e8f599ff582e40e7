//! Operator commands refuse harmful input and report accurate figures.
