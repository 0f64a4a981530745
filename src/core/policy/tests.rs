//! Tests of the model and its verdicts.
