"""Coordinator layer: runs each client request from arrival to reply, and brings replicas up to date afterwards.

It tracks the requests in flight with their deadlines and limits, and creates no task, future or timer per request.
"""
