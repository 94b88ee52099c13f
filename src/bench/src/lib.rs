//! The benchmark harness behind `stratalog bench` and `benches/compare`.
