"""One correction at the requester, from curvature statistics that training stored."""
