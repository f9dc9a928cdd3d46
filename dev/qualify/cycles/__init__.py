"""The stage `memory`: shows that the heap levels off, by counts of cycles instead of hours."""
