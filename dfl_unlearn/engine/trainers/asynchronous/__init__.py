"""Asynchronous trainers: peers act when they wake up or receive a message."""
