package console

// addPages registers the standard pages and their routes, in the order of the navigation bar.
func (s *Server) addPages() {
	s.Handle("GET /api/clock", s.readClock)
	s.addOverview()
	s.addNodes()
	s.addRanges()
	s.addBrowse()
	s.addEvents()
}
