"""Defines `nsync import` and its commands."""
