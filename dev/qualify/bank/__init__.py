"""Backs up and fails over a busy bank, and checks that every copy has each transaction whole or not at all."""
