"""Hinted handoff: writes that a replica missed are queued on disk and delivered later."""
