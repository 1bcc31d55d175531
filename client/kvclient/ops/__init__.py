"""Operations: one module for each kind of call that a store offers."""
