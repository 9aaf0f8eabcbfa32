package demo

import (
	"embed"
	"errors"
	"io/fs"
	"net/http"

	"github.com/flotilla-kv/flotilla/console"
)

//go:embed assets
var assets embed.FS

// AddLab adds the Lab page and its routes to a console. No other console has fault routes.
func (d *Demo) AddLab(s *console.Server) {
	files, _ := fs.Sub(assets, "assets") // fails only if the name is malformed
	s.AddAssets("/assets/lab/", files)
	s.AddPage(console.Page{
		Name: "lab", Title: "Lab", Module: "/assets/lab/lab.js", Style: "/assets/lab/lab.css",
	})
	s.Handle("GET /api/lab", func(*http.Request) (any, error) { return d.lab.show(), nil })
	s.Handle("POST /api/lab/fault", func(r *http.Request) (any, error) {
		var a Action
		if err := console.ReadJSON(r, &a); err != nil {
			return nil, err
		}
		return struct{}{}, httpError(d.lab.act(a))
	})
	s.Handle("POST /api/lab/story/suspend", func(*http.Request) (any, error) {
		return struct{}{}, d.lab.suspendStory()
	})
	s.Handle("POST /api/lab/story", func(r *http.Request) (any, error) {
		var command struct {
			Step int `json:"step"`
		}
		if err := console.ReadJSON(r, &command); err != nil {
			return nil, err
		}
		return struct{}{}, httpError(d.lab.runStep(command.Step))
	})
}

func httpError(err error) error {
	switch {
	case errors.Is(err, errBadRequest):
		return console.Errorf(http.StatusBadRequest, "%v", err)
	case errors.Is(err, errOutOfTurn):
		return console.Errorf(http.StatusConflict, "%v", err)
	}
	return err
}
